"""The loss of a small language model with compressed updates, beside float32: `make bench-language-model`.

Four members train a byte-level transformer from scratch, each on its own consecutive quarter of the text. Every codec
gets the same initial weights, batches and number of steps. The text is the part of the Python language reference that
Python bundles for `help()` (`pydoc_data.topics`, copyright Python Software Foundation, PSF License Version 2). It
differs between Python versions, so compare losses only within one run.

The swarm runs 150 rounds of 8 batches, and the loss is measured on held-out paragraphs. The command fails if the loss
with `topk` exceeds 1.04 times that of float32.
"""

import argparse
import math
import sys
from collections.abc import Iterator
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention

from swarmp2p import simulate
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.simulation import History, by_column

MEMBERS = 4
VOCABULARY = 128
CONTEXT = 64
WIDTH = 64
HEADS = 4
LAYERS = 2
BATCH_SIZE = 8
SYNC_INTERVAL = 8
ROUNDS = 150
PEAK_LEARNING_RATE = 5e-3
WARMUP_STEPS = 50
MAX_LOSS_RATIO = 1.04
"""The largest allowed ratio of a codec's held-out loss to that of float32."""


class TransformerBlock(nn.Module):
    """Causal self-attention and a feed-forward network, each after a layer normalization.

    There are no biases, because sparse codecs send small tensors almost in full, which would flatter them.
    """

    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(WIDTH, bias=False)
        self.feed_forward_norm = nn.LayerNorm(WIDTH, bias=False)
        self.attention_in = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.attention_out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.expand = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
        self.contract = nn.Linear(4 * WIDTH, WIDTH, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query, key, value = (
            self.attention_in(self.attention_norm(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        )
        x = x + self.attention_out(
            scaled_dot_product_attention(query, key, value, is_causal=True).transpose(1, 2).flatten(2)
        )
        result: torch.Tensor = x + self.contract(gelu(self.expand(self.feed_forward_norm(x))))
        return result


class LanguageModel(nn.Module):
    """A decoder-only transformer, which returns its mean loss on windows of `CONTEXT` + 1 bytes."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.02 * torch.randn(VOCABULARY, WIDTH))
        self.positions = nn.Parameter(0.02 * torch.randn(CONTEXT, WIDTH))
        blocks = (TransformerBlock() for _ in range(LAYERS))
        self.layers = nn.Sequential(*blocks, nn.LayerNorm(WIDTH, bias=False), nn.Linear(WIDTH, VOCABULARY, bias=False))

    def forward(self, windows: torch.Tensor) -> torch.Tensor:
        logits = self.layers(nn.functional.embedding(windows[:, :-1], self.tokens) + self.positions)
        return cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


class RandomWindows:
    """An endless iterable of batches of windows at random positions in a text."""

    def __init__(self, text: torch.Tensor) -> None:
        self._windows = text.unfold(0, CONTEXT + 1, 1)

    def __iter__(self) -> Iterator[tuple[torch.Tensor]]:
        while True:
            yield (self._windows[torch.randint(len(self._windows), (BATCH_SIZE,))],)


def make_learner(text: torch.Tensor) -> TorchLearner:
    """Create a learner that trains with AdamW, a linear warmup and a cosine decay to a tenth of the learning rate."""
    model = LanguageModel()
    optimizer = torch.optim.AdamW(model.parameters(), PEAK_LEARNING_RATE, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer,
        lambda step: (
            min(1, (step + 1) / WARMUP_STEPS) * (0.55 + 0.45 * math.cos(math.pi * step / (ROUNDS * SYNC_INTERVAL)))
        ),
    )

    def step(windows: torch.Tensor) -> None:
        optimizer.zero_grad()
        model(windows).backward()
        optimizer.step()
        schedule.step()

    return TorchLearner(model, RandomWindows(text), step, weight=len(text), optimizer=optimizer)


def load_text() -> tuple[torch.Tensor, torch.Tensor]:
    """Return the training text and the held-out text, which is every twentieth paragraph, as ASCII codes.

    Topics overlap, so repeated paragraphs are removed first.
    """
    paragraphs = dict.fromkeys(" ".join(text.split()) for name in sorted(topics) for text in topics[name].split("\n\n"))
    train, held_out = (
        "\n".join(text for number, text in enumerate(paragraphs) if (number % 20 == 0) == is_held_out)
        for is_held_out in (False, True)
    )
    return torch.tensor(list(train.encode("ascii", "ignore"))), torch.tensor(list(held_out.encode("ascii", "ignore")))


def trigram_loss(train: torch.Tensor, held_out: torch.Tensor) -> float:
    """Return the held-out loss of a smoothed table of byte triples, which a model that has learned must beat."""
    counts = torch.full((VOCABULARY,) * 3, 0.01)
    counts.index_put_(tuple(train.unfold(0, 3, 1).T), torch.tensor(1.0), accumulate=True)
    return float(-(counts / counts.sum(2, keepdim=True))[tuple(held_out.unfold(0, 3, 1).T)].log().mean())


def train(wire: str, seed: int, apply: str) -> History:
    """Simulate the swarm with the update codec `wire`. The metric is the held-out loss in nats per byte."""
    text, held_out = load_text()
    windows = held_out.unfold(0, CONTEXT + 1, CONTEXT)
    evaluations = iter(range(sys.maxsize))

    def evaluate(learner: TorchLearner) -> dict[str, float]:
        with torch.no_grad():  # Only the last rounds need the whole held-out text.
            return {"loss": float(learner.model(windows if next(evaluations) >= ROUNDS - 1 else windows[:BATCH_SIZE]))}

    return simulate(
        make_learner, (text,), partition=by_column((torch.arange(len(text)) * MEMBERS // len(text)).numpy()),
        rule=f"weighted_mean;wire={wire}", apply=apply, rounds=ROUNDS, sync_interval=SYNC_INTERVAL, evaluate=evaluate,
        method="fedavg", compare=False, seed=seed,
    )  # fmt: skip


def main() -> int:
    """Print each codec's loss, and return 1 if one exceeds the bound or the float32 model has not learned."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.language_model",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--wire", action="append", help="a codec to compare with float32; may be repeated; default: topk"
    )
    parser.add_argument("--apply", default="replace", help="the apply rule of all swarms")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    baseline = trigram_loss(*load_text())
    losses = {}
    weights = sum(map(torch.numel, LanguageModel().parameters()))
    print(f"{weights:,} weights, {len(load_text()[0]):,} bytes of text")
    print(f"trigram table  loss {baseline:.4f}", flush=True)
    for wire in ("plain", *(options.wire or ["topk"])):
        rounds = train(wire, options.seed, options.apply).rounds
        loss = losses[wire] = rounds[-1].metrics["loss"]
        received = sum(each.bytes for each in rounds) / len(rounds) / (4 * weights)
        print(f"{wire:13}  loss {loss:.4f}, {loss / losses['plain']:.4f} times float32", end="; ")
        print(f"a member receives {received:.2%} of a model per round", flush=True)
    return int(
        not (losses["plain"] < baseline and all(loss <= MAX_LOSS_RATIO * losses["plain"] for loss in losses.values()))
    )


if __name__ == "__main__":
    sys.exit(main())
