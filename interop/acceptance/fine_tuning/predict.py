"""A program that scores an exported directory on each site's validation data. It does not use swarmp2p.

Usage: predict.py text|images
"""

import json
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from peft import PeftConfig, PeftModel
from torch.utils.data import default_collate
from torchvision import datasets, transforms
from transformers import AutoConfig, AutoModelForImageClassification, AutoModelForSequenceClassification, AutoTokenizer

TEXT_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
IMAGE_MODEL = "microsoft/resnet-50"


def read_texts(name: str) -> list[dict[str, Any]]:
    tokenizer = AutoTokenizer.from_pretrained(TEXT_MODEL)
    texts, labels = zip(*json.loads(Path(f"{name}.json").read_text()), strict=True)
    tokens = tokenizer([*texts], max_length=32, truncation=True, padding=True, return_tensors="pt")
    return [{key: tokens[key][row] for key in tokens} | {"labels": label} for row, label in enumerate(labels)]


def read_images(name: str) -> Any:
    steps = [transforms.Resize(64), transforms.ToTensor(), transforms.Normalize(0.45, 0.225)]
    return datasets.ImageFolder(name, transforms.Compose(steps), allow_empty=True)


def score(model: Any, rows: Any) -> dict[str, float]:
    batch = default_collate([*rows])
    if not isinstance(batch, dict):
        batch = {"pixel_values": batch[0], "labels": batch[1]}
    with torch.no_grad():
        output = model(**batch)
    return {"loss": float(output.loss), "accuracy": float((output.logits.argmax(1) == batch["labels"]).float().mean())}


def main(task: str) -> None:
    assert find_spec("swarmp2p") is None
    if task == "text":
        name = str(PeftConfig.from_pretrained("export").base_model_name_or_path)
        config = AutoConfig.from_pretrained("export/base_config.json")
        base = AutoModelForSequenceClassification.from_pretrained(name, config=config)
        model: Any = PeftModel.from_pretrained(base, "export")
    else:
        model = AutoModelForImageClassification.from_pretrained("export")
    read = read_texts if task == "text" else read_images
    scores = [score(model, read(f"validation{site}")) for site in range(3)]
    Path("loaded.json").write_text(json.dumps({"scores": scores, "classes": [*model.config.id2label.values()]}))


if __name__ == "__main__":
    main(sys.argv[1])
