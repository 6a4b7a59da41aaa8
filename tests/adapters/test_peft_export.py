"""The Transformers guide's steps turn a swarm's LoRA model into a directory that plain PEFT loads."""

import re

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM

from swarmp2p.adapters.torch_weights import save_initial_model
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.ml.tied_tensors import copy_with_aliases
from tests.reader.blocks import ROOT

pytestmark = pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings=True`")


@pytest.fixture(scope="module")
def save_adapter():
    guide, names = (ROOT / "docs/guides/training/transformers.md").read_text(), {}
    exec(re.search(r"(?s)file=convert.py\n(.*?)```", guide)[1], names)
    return names["save_adapter"]


def base_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=20, tie_word_embeddings=True, **sizes))


def with_adapters(saved=(), *, tied=False):
    config = LoraConfig(
        task_type="CAUSAL_LM", target_modules=["q_proj"], modules_to_save=[*saved] or None, ensure_weight_tying=tied
    )
    return get_peft_model(base_model(), config)


@pytest.mark.parametrize(
    ("saved", "tied"), [([], False), (["embed_tokens", "lm_head"], False), (["embed_tokens"], True)]
)
def test_converted_adapter_predicts_like_the_trained_model(tmp_path, save_adapter, saved, tied):
    trained, tokens = with_adapters(saved, tied=tied).eval(), torch.arange(8)[None]
    for parameter in trained.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter)
    save_initial_model(trained, stored := tmp_path / "stored", share="trainable")
    copy_with_aliases(stored, exported := tmp_path / "exported", read_schema(stored))
    for file in (stored, exported):
        save_adapter(with_adapters(saved, tied=tied), file, directory := file.with_suffix(".adapter"))
        assert torch.equal(PeftModel.from_pretrained(base_model(), directory)(tokens).logits, trained(tokens).logits)


@pytest.mark.parametrize(("trained", "built"), [([], ["norm"]), (["norm"], [])])
def test_conversion_refuses_a_model_with_other_adapters(tmp_path, save_adapter, trained, built):
    save_initial_model(with_adapters(trained), tmp_path / "model", share="trainable")
    with pytest.raises(ValueError, match="Use the LoraConfig"):
        save_adapter(with_adapters(built), tmp_path / "model", tmp_path / "adapter")
