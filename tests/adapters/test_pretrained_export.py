"""A swarm's Transformers model or PEFT adapter becomes a directory from which those libraries load the trained model."""

# ruff: noqa: F811 (the fixture `run`)

import json
from functools import partial

import peft
import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import (
    AutoModelForCausalLM,
    AutoModelForImageClassification,
    LlamaConfig,
    ResNetConfig,
    T5Config,
    T5ForConditionalGeneration,
    ViTConfig,
)

from swarmp2p import TorchLearner, load_extra_state, load_weights
from swarmp2p.adapters import torch_pretrained
from swarmp2p.adapters.onnx import export_onnx
from swarmp2p.adapters.torch_weights import TorchModel, save_initial_model
from swarmp2p.core.errors import ConfigError, MalformedModel, SchemaMismatch
from swarmp2p.ml import pretrained_directory
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.ml.merge.weights_description import PRETRAINED_METADATA_KEY
from swarmp2p.ml.pretrained_directory import write_pretrained_directory
from swarmp2p.ml.tied_tensors import copy_with_aliases
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.cli.released_homes import ARCHIVES, extract, run  # noqa: F401

pytestmark = pytest.mark.filterwarnings("ignore:Model (has|with) `tie_word_embeddings=True`")

TOKENS = torch.arange(8)[None]
lora = partial(LoraConfig, task_type="CAUSAL_LM", target_modules=["q_proj"], lora_alpha=32)


def base_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return AutoModelForCausalLM.from_config(LlamaConfig(vocab_size=20, tie_word_embeddings=True, **sizes))


def image_model(config):
    torch.manual_seed(0)
    return AutoModelForImageClassification.from_config(config)


@pytest.fixture
def export(tmp_path):
    """A function that changes everything that training would change, and returns the model's directory."""

    def export(model, share="trainable", **names):
        for name, tensor in model.eval().state_dict(keep_vars=True).items():
            if tensor.requires_grad or name.endswith("running_mean"):
                torch.nn.init.normal_(tensor)
        save_initial_model(model, stored := tmp_path / "stored", share, method="fedavg", **names)
        copy_with_aliases(stored, tmp_path / "exported", read_schema(stored))
        write_pretrained_directory(tmp_path / "exported", tmp_path / "directory")
        return tmp_path / "directory"

    return export


def assert_same_predictions(loaded, trained, inputs=TOKENS):
    torch.testing.assert_close(loaded(inputs).logits, trained(inputs).logits)


CONFIGS = {
    "lora": lora,
    "dora": partial(lora, use_dora=True, use_rslora=True),
    "embedding": partial(lora, target_modules=["embed_tokens"]),
    "saved modules": partial(lora, modules_to_save=["embed_tokens", "lm_head"]),
    "tied modules": partial(lora, modules_to_save=["embed_tokens"], ensure_weight_tying=True),
    "tokens": partial(lora, trainable_token_indices=[1, 2]),
    "ia3": partial(peft.IA3Config, task_type="CAUSAL_LM"),
    "loha": partial(peft.LoHaConfig, target_modules=["q_proj"]),
    "lokr": partial(peft.LoKrConfig, target_modules=["q_proj"]),
    "prompt": partial(peft.PromptTuningConfig, task_type="CAUSAL_LM", num_virtual_tokens=2),
}


@pytest.mark.parametrize("share", ["trainable", None])
@pytest.mark.parametrize("kind", CONFIGS)
def test_an_adapter_predicts_like_the_trained_model(export, kind, share):
    trained = get_peft_model(base_model(), CONFIGS[kind]())
    assert_same_predictions(PeftModel.from_pretrained(base_model(), export(trained, share)), trained)


def test_a_named_adapter_inside_another_module_gets_pefts_own_tensor_names(export):
    trained = get_peft_model(base_model(), lora(modules_to_save=["norm"]), adapter_name="notes")
    saved = load_file(export(torch.nn.ModuleDict({"net": trained})) / "adapter_model.safetensors")
    torch.testing.assert_close(saved, peft.get_peft_model_state_dict(trained, adapter_name="notes"))


def test_an_injected_adapter_keeps_a_layer_that_was_unfrozen_by_hand(export):
    trained = base_model()
    trained.add_adapter(lora())
    trained.model.norm.requires_grad_()
    assert_same_predictions(PeftModel.from_pretrained(base_model(), export(trained)), trained)


def test_an_adapter_keeps_the_running_statistics_of_its_base(export):
    config = ResNetConfig(embedding_size=4, hidden_sizes=[8], depths=[1])
    adapter = LoraConfig(target_modules=["convolution"], modules_to_save=["classifier"])
    trained = get_peft_model(image_model(config), adapter)
    loaded = PeftModel.from_pretrained(image_model(config), export(trained))
    assert_same_predictions(loaded, trained, torch.randn(2, 3, 8, 8))


def test_a_whole_model_keeps_its_tied_weights_dtype_and_generation_settings(export):
    trained = base_model().double()
    trained.generation_config.max_new_tokens = 7
    loaded = AutoModelForCausalLM.from_pretrained(export(trained, None))
    assert_same_predictions(loaded, trained)
    assert loaded.generation_config.max_new_tokens == 7


def test_an_output_layer_that_the_checkpoint_has_apart_stays_untied(export):
    """The configurations of Flan-T5 and mT5 claim tied embeddings, although their checkpoints have two matrices."""
    config = T5Config(vocab_size=20, d_model=8, d_ff=8, d_kv=4, num_layers=1, num_heads=2, decoder_start_token_id=0)
    trained = T5ForConditionalGeneration(config)
    trained.lm_head.weight = torch.nn.Parameter(torch.zeros(20, 8))
    loaded = T5ForConditionalGeneration.from_pretrained(export(trained, None))
    torch.testing.assert_close(loaded(TOKENS, labels=TOKENS).logits, trained(TOKENS, labels=TOKENS).logits)
    assert loaded.encoder.embed_tokens.weight is loaded.shared.weight


def test_a_classifier_gets_the_names_of_its_classes(export):
    trained = small_vit()
    loaded = AutoModelForImageClassification.from_pretrained(export(trained, None, classes=["well", "ill"]))
    assert_same_predictions(loaded, trained, torch.randn(2, 3, 8, 8))
    assert loaded.config.id2label == {0: "well", 1: "ill"}


def test_a_directory_that_would_not_hold_the_trained_model_is_refused(export, tmp_path):
    with pytest.raises(ConfigError, match="lora_A"):
        export(get_peft_model(base_model(), lora()), "*lora_B*")
    with pytest.raises(ConfigError, match=r"model\.norm"):
        export(base_model(), "!model.norm.*")
    with pytest.raises(ConfigError, match="all trained layers"):
        export(torch.nn.Sequential(base_model(), torch.nn.Linear(20, 2)))
    with pytest.raises(ConfigError, match="PREFIX_TUNING"):
        export(get_peft_model(base_model(), peft.PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)))
    assert not (tmp_path / "directory").exists()
    export(get_peft_model(base_model(), lora()))
    with pytest.raises(ConfigError, match="another kind of model"):
        export(base_model())


def test_the_founders_paths_and_settings_that_load_code_are_left_out(export, tmp_path):
    base = base_model()
    base.name_or_path = base.config.name_or_path = str(tmp_path)
    base.config.auto_map = {"AutoModel": "custom.Model"}
    directory = export(get_peft_model(base, lora(auto_mapping={"parent_library": "custom"})))
    assert str(tmp_path).encode() not in (tmp_path / "stored").read_bytes()
    assert not any("custom" in file.read_text() for file in directory.glob("*.json"))


@pytest.mark.parametrize("change", [{"version": 2}, {"prefix": None}, {"adapters": {"default": 1}}])
def test_an_unknown_layout_is_refused(tmp_path, change):
    layout = json.loads(read_schema(ARCHIVES / "descriptions/peft-1.safetensors").metadata[PRETRAINED_METADATA_KEY])
    save_file({"w": torch.zeros(1)}, tmp_path / "model", {PRETRAINED_METADATA_KEY: json.dumps(layout | change)})
    with pytest.raises(MalformedModel, match=PRETRAINED_METADATA_KEY):
        write_pretrained_directory(tmp_path / "model", tmp_path / "directory")


def test_released_adapters_load_and_export(tmp_path, caplog):
    model = get_peft_model(base_model(), lora())
    for version in ("none", "1"):
        file = ARCHIVES / f"descriptions/peft-{version}.safetensors"
        TorchModel(model, "trainable").set_weights(load_weights(file))
    assert not caplog.messages
    write_pretrained_directory(file, tmp_path)
    assert_same_predictions(PeftModel.from_pretrained(base_model(), tmp_path), model)
    with pytest.raises(SchemaMismatch, match="lora_alpha is 8 instead of 32"):
        TorchModel(get_peft_model(base_model(), lora(lora_alpha=8)), "trainable").set_weights(load_weights(file))


def test_an_onnx_export_refuses_other_adapter_settings(tmp_path):
    model = get_peft_model(base_model(), lora(lora_alpha=8))
    with pytest.raises(SchemaMismatch, match="lora_alpha"):
        export_onnx(model, ARCHIVES / "descriptions/peft-1.safetensors", tmp_path / "model.onnx", TOKENS)


@pytest.mark.parametrize("share", [None, "*", "trainable"])
def test_a_frozen_base_that_is_shared_by_default_stays_shared_with_advice(caplog, share):
    torch_pretrained._warn_of_frozen_bytes.cache_clear()
    model = get_peft_model(base_model(), lora())
    assert len(TorchModel(model, share).get_weights()) == (2 if share == "trainable" else len(model.state_dict()))
    assert ('share="trainable"' in caplog.text) == (share is None)


def test_the_command_exports_a_swarms_adapter(tmp_path, run):
    model = get_peft_model(base_model(), lora())
    optimizer = torch.optim.SGD(model.parameters(), 10)

    def step(tokens):
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()

    learner = TorchLearner(model, [TOKENS], step, weight=1, share="trainable", extra_state={"mean": 130.0})
    run_memory_swarm({"north": learner}, folder=tmp_path, rounds=1, sync_interval=2)
    command = ("export", "--home", tmp_path / "north", "--latest", "--out-dir")
    assert run(*command, "adapter", "--json").json["file"] == "adapter"
    assert_same_predictions(PeftModel.from_pretrained(base_model(), tmp_path / "elsewhere/adapter"), model)
    load_extra_state(state := {}, tmp_path / "elsewhere/adapter")
    assert state == {"mean": 130}
    assert "among the peer's files" in run(*command, tmp_path / "north").err
    assert "does not exist" in run(*command, "no/adapter").err
    assert "either --out or --out-dir" in run(*command, "adapter", "--out", "file").err
    earlier_home = extract("apps", tmp_path / "app") / "south/state"
    assert "no Transformers or PEFT configuration" in run("export", "--home", earlier_home, "--out-dir", "other").err
    assert [path.name for path in (tmp_path / "elsewhere").iterdir()] == ["adapter"]


def resized_base(checkpoint, seed):
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_pretrained(checkpoint)
    model.resize_token_embeddings(24, mean_resizing=False)
    return model


@pytest.fixture
def checkpoint(tmp_path):
    base_model().save_pretrained(tmp_path / "base")
    return tmp_path / "base"


def test_an_adapter_carries_the_embeddings_of_added_tokens(export, checkpoint, caplog):
    trained = get_peft_model(resized_base(checkpoint, 1), lora())
    directory = export(trained)
    assert_same_predictions(PeftModel.from_pretrained(resized_base(checkpoint, 2), directory), trained, TOKENS + 16)
    partner = get_peft_model(resized_base(checkpoint, 3), lora())
    TorchModel(partner, "trainable").set_weights(load_file(directory.with_name("stored")))
    assert_same_predictions(partner, trained, TOKENS + 16)
    assert not caplog.messages


def test_an_unchanged_checkpoint_adds_nothing_to_an_adapter(checkpoint, caplog):
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(checkpoint), lora())
    assert len(TorchModel(model, "trainable").get_weights()) == 2
    assert not caplog.messages


def test_an_adapter_whose_patterns_leave_out_added_tokens_is_refused_by_name(export, checkpoint):
    with pytest.raises(ConfigError, match="embed_tokens"):
        export(get_peft_model(resized_base(checkpoint, 1), lora()), "*lora_*")


def test_a_checkpoint_that_cannot_be_checked_causes_a_warning(checkpoint, caplog):
    model = get_peft_model(resized_base(checkpoint, 1), lora())
    (checkpoint / "model.safetensors").rename(checkpoint / "moved")
    TorchModel(model, "trainable")
    assert "HF_HUB_CACHE" in caplog.text
    assert "if you have added tokens" in caplog.text


def test_a_swarm_without_the_added_embeddings_trains_on_with_a_warning(checkpoint, caplog):
    member = TorchModel(get_peft_model(resized_base(checkpoint, 1), lora()), "trainable")
    member.set_weights({name: tensor for name, tensor in member.get_weights().items() if "lora" in name})
    assert "an export will not reproduce the trained model" in caplog.text


def test_a_released_adapter_with_added_tokens_loads(checkpoint, caplog):
    model = get_peft_model(resized_base(checkpoint, 1), lora())
    weights = load_weights(ARCHIVES / "descriptions/peft-2.safetensors", framework="torch")
    TorchModel(model, "trainable").set_weights(weights)
    assert torch.equal(model.get_input_embeddings().weight, weights["base_model.model.model.embed_tokens.weight"])
    assert not caplog.messages


def small_vit():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return image_model(ViTConfig(image_size=8, patch_size=4, **sizes))


def test_a_whole_model_has_the_tensors_that_save_pretrained_writes(export, tmp_path):
    trained = small_vit()
    exported = load_file(export(trained, None) / "model.safetensors")
    trained.save_pretrained(tmp_path / "reference")
    torch.testing.assert_close(exported, load_file(tmp_path / "reference/model.safetensors"))


def test_an_adapter_has_the_tensors_that_save_pretrained_writes(export, tmp_path):
    trained = get_peft_model(small_vit(), LoraConfig(target_modules="all-linear"))
    exported = load_file(export(trained) / "adapter_model.safetensors")
    trained.save_pretrained(tmp_path / "reference")
    torch.testing.assert_close(exported, load_file(tmp_path / "reference/adapter_model.safetensors"))


def test_a_model_that_its_class_cannot_hold_is_refused_by_name(export, tmp_path):
    trained = small_vit()
    trained.classifier = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.Linear(4, 2))
    with pytest.raises(ConfigError, match=r"would not reproduce the trained model.*classifier\.0\.weight"):
        export(trained, None)
    assert not (tmp_path / "directory").exists()


def test_without_transformers_a_whole_model_is_exported_with_a_warning(export, tmp_path, monkeypatch):
    trained = base_model()
    export(trained, None)
    monkeypatch.setattr(pretrained_directory, "import_transformers", lambda: None)
    assert "not installed" in write_pretrained_directory(tmp_path / "exported", tmp_path / "plain")
    assert_same_predictions(AutoModelForCausalLM.from_pretrained(tmp_path / "plain"), trained)
