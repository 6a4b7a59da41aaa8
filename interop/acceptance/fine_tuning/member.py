"""A site that fine-tunes a pretrained model, and saves its validation loss by round. It uses only the API of 0.4.0.

Usage: member.py text|images SITE TICKET

Site 0 founds the swarm, and takes `create`'s keywords as JSON instead of a ticket.
"""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import (
    AutoModelForImageClassification,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
)

from interop.acceptance.fine_tuning.predict import IMAGE_MODEL, TEXT_MODEL, read_images, read_texts, score
from swarmp2p import BlockingSwarmPeer, Round, SwarmTrainerCallback, TorchLearner


def print_ticket(name: str, ticket: str) -> None:
    print("ticket", name, ticket, flush=True)


def train_text(site: int, argument: str) -> list[Round]:
    topics = dict(enumerate(json.loads(Path("topics.json").read_text())))
    base = AutoModelForSequenceClassification.from_pretrained(TEXT_MODEL, id2label=topics)
    trainer = Trainer(
        get_peft_model(base, LoraConfig(task_type="SEQ_CLS", lora_alpha=32)),
        TrainingArguments(
            f"checkpoints{site}", max_steps=200, learning_rate=3e-3, per_device_train_batch_size=16, disable_tqdm=True
        ),
        train_dataset=read_texts(f"train{site}"),
        eval_dataset=read_texts(f"validation{site}"),
        processing_class=AutoTokenizer.from_pretrained(TEXT_MODEL),
    )
    access: dict[str, Any] = {"ticket": argument, "listen": "127.0.0.1:0"}
    if site == 0:
        access = {"create": json.loads(argument) | {"on_ticket": print_ticket}}
    swarm = SwarmTrainerCallback(trainer=trainer, metric="loss", home=f"site{site}", **access)
    trainer.add_callback(swarm)
    trainer.train()
    return swarm.loop.history


def train_images(site: int, argument: str) -> list[Round]:
    model = AutoModelForImageClassification.from_pretrained(IMAGE_MODEL, num_labels=10, ignore_mismatched_sizes=True)
    optimizer = torch.optim.Adam(model.parameters(), 1e-3, fused=True)

    def step(images: torch.Tensor, labels: torch.Tensor) -> None:
        optimizer.zero_grad()
        model(images, labels=labels).loss.backward()
        optimizer.step()

    loader = DataLoader(read_images(f"train{site}"), batch_size=16, shuffle=True, drop_last=True)
    learner = TorchLearner(model, loader, step, evaluate=lambda: score(model, read_images(f"validation{site}")))
    if site:
        with BlockingSwarmPeer.join(argument, home=f"site{site}", learner=learner, listen="127.0.0.1:0") as peer:
            return [*peer.rounds()]
    terms = json.loads(argument)
    names = terms.pop("invite")
    with BlockingSwarmPeer.create(home="site0", learner=learner, members=3, metric="loss", **terms) as peer:
        for name in names:
            print_ticket(name, peer.ticket(name))
        return [*peer.rounds()]


def main(task: str, site: int, argument: str) -> None:
    torch.manual_seed(site)
    rounds = (train_text if task == "text" else train_images)(site, argument)
    history = {each.number: {"loss": each.metric, "updates": each.included, "cid": str(each.merged)} for each in rounds}
    Path(f"history{site}.json").write_text(json.dumps(history))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
