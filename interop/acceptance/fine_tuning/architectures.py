"""Fourteen small Transformers architectures, which are trained in a swarm, exported, and loaded without swarmp2p.

    python architectures.py export FOLDER [CASE ...]
    python architectures.py load FOLDER [CASE ...]

Each command writes its result for every case to FOLDER/COMMAND.json. The two can use different releases of Transformers.
"""

import json
import os
import sys
import traceback
from itertools import product
from pathlib import Path

os.environ["HF_HUB_OFFLINE"] = "1"

import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file

VOCABULARY = 40
ADDED = 4
CLASSES = 3
ENCODER = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = ENCODER | TEXT | {"num_key_value_heads": 2}
IMAGES = {"num_labels": CLASSES, "image_size": 32}
BART = {
    f"{side}_{name}": size
    for side in ("encoder", "decoder")
    for name, size in {"layers": 1, "attention_heads": 2, "ffn_dim": 16}.items()
}
SEGFORMER = {
    "num_encoder_blocks": 2,
    "depths": [1, 1],
    "sr_ratios": [2, 1],
    "hidden_sizes": [8, 16],
    "patch_sizes": [7, 3],
    "strides": [4, 2],
    "num_attention_heads": [1, 2],
    "mlp_ratios": [1, 1],
}
ARCHITECTURES = {
    "LlamaForCausalLM": DECODER,
    "Qwen3ForCausalLM": DECODER | {"head_dim": 8, "tie_word_embeddings": True},
    "MixtralForCausalLM": DECODER | {"num_local_experts": 2},
    "GPT2LMHeadModel": TEXT | {"n_embd": 16, "n_layer": 1, "n_head": 2},
    "GPTNeoXForCausalLM": ENCODER | TEXT,
    "BertForSequenceClassification": ENCODER | TEXT,
    "DistilBertForMaskedLM": TEXT | {"dim": 16, "hidden_dim": 16, "n_layers": 1, "n_heads": 2},
    "T5ForConditionalGeneration": TEXT | {"d_model": 16, "d_ff": 16, "d_kv": 8, "num_layers": 1, "num_heads": 2},
    "BartForConditionalGeneration": TEXT | BART | {"d_model": 16},
    "ViTForImageClassification": ENCODER | IMAGES,
    "Dinov2ForImageClassification": ENCODER | IMAGES | {"patch_size": 16},
    "SwinForImageClassification": IMAGES | {"embed_dim": 8, "depths": [1, 1], "num_heads": [1, 2], "window_size": 2},
    "SegformerForImageClassification": SEGFORMER | {"num_labels": CLASSES},
    "ResNetForImageClassification": {"num_labels": CLASSES, "embedding_size": 4, "hidden_sizes": [8], "depths": [1]},
}
CASES = [" ".join(case) for case in product(ARCHITECTURES, ("whole", "lora"), ("unchanged", "enlarged"))]
"""An enlarged text model has added tokens. An image model has none, so it gets further classes instead."""


def load_base(architecture, directory, size, seed):
    """Load the checkpoint, and enlarge it with values that depend on `seed`."""
    torch.manual_seed(seed)
    model_class = getattr(transformers, architecture)
    if size == "unchanged":
        return model_class.from_pretrained(directory)
    if "Image" in architecture:
        return model_class.from_pretrained(directory, num_labels=CLASSES + ADDED, ignore_mismatched_sizes=True)
    model = model_class.from_pretrained(directory)
    model.resize_token_embeddings(VOCABULARY + ADDED, mean_resizing=False)
    return model


def compute_logits(model, architecture, size):
    if "Image" in architecture:
        return model(pixel_values=torch.rand(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))).logits
    last = VOCABULARY - 1 + (ADDED if size == "enlarged" else 0)
    tokens = torch.tensor([[3, last, 7, last - 1], [last, 5, 6, 9]])
    return model(input_ids=tokens, **{"decoder_input_ids": tokens} if "Conditional" in architecture else {}).logits


def make_learner(architecture, kind, size, folder, seed):
    from swarmp2p import TorchLearner

    model = load_base(architecture, folder / "base", size, seed)
    if kind == "lora":
        targets = ["convolution"] if architecture.startswith("ResNet") else "all-linear"
        if architecture.startswith("Mixtral"):  # PEFT cannot wrap the router, which has no linear layer in memory.
            targets = ["q_proj", "v_proj"]
        model = get_peft_model(model, LoraConfig(r=2, target_modules=targets))
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)

    def step(_):
        optimizer.zero_grad()
        (compute_logits(model, architecture, size) - seed).square().mean().backward()
        optimizer.step()

    return TorchLearner(model, [0], step, weight=10 * seed, share="trainable" if kind == "lora" else None)


def export(architecture, kind, size, folder):
    """Train at two sites whose added values differ. Return how much the training has changed the logits."""
    from swarmp2p.cli import cli
    from swarmp2p.testing.memory_swarm import run_memory_swarm

    model_class = getattr(transformers, architecture)
    torch.manual_seed(0)
    model_class(model_class.config_class(**ARCHITECTURES[architecture])).save_pretrained(folder / "base")
    north, south = (make_learner(architecture, kind, size, folder, seed) for seed in (1, 2))
    before = compute_logits(north.model.eval(), architecture, size)
    north.model.train()
    south.model.train()
    run_memory_swarm({"north": north, "south": south}, folder=folder, rounds=1, sync_interval=3, metric="accuracy")
    logits = compute_logits(south.model.eval(), architecture, size)
    save_file({"logits": logits.contiguous()}, folder / "expected.safetensors")
    cli.main(
        ["export", "--home", str(folder / "south"), "--latest", "--out-dir", str(folder / "export")],
        standalone_mode=False,
    )
    return (logits - before).abs().max().item()


def load(architecture, kind, size, folder):
    """Return how much the exported model's logits differ from the trained model's."""
    if kind == "whole":
        model = getattr(transformers, architecture).from_pretrained(folder / "export")
    else:
        model = PeftModel.from_pretrained(load_base(architecture, folder / "base", size, seed=3), folder / "export")
    expected = load_file(folder / "expected.safetensors")["logits"]
    return (compute_logits(model.eval(), architecture, size) - expected).abs().max().item()


if __name__ == "__main__":
    command, root = sys.argv[1], Path(sys.argv[2])
    if command == "load":
        sys.modules["swarmp2p"] = None
    transformers.logging.disable_progress_bar()
    results = {"release": transformers.__version__}
    for case in sys.argv[3:] or CASES:
        try:
            results[case] = {"export": export, "load": load}[command](*case.split(), root / case)
        except (Exception, SystemExit):
            results[case] = traceback.format_exc()
    (root / f"{command}.json").write_text(json.dumps(results, indent=1))
