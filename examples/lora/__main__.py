"""The command that lets three offices train LoRA adapters for one transformer: `python -m examples.lora`.

It runs real peers and a chain, all on this machine.
"""

import tempfile
from functools import partial
from pathlib import Path

from examples.lora.task import make_offices, train_base, with_adapters
from examples.report import report
from examples.trainers.comparison import compare
from examples.trainers.site import Recipe


def main() -> None:
    """Train the adapters, and print and plot their accuracy."""
    with tempfile.TemporaryDirectory(prefix="lora-") as folder:
        base = Path(folder) / "base"
        train_base(base)
        recipe = Recipe(
            build=partial(with_adapters, base), share="trainable",
            batch=32, learning_rate=1.5e-2, rounds=30, interval=8, pause_every=2,
        )  # fmt: skip
        comparison = compare(recipe, make_offices(), Path(folder))
    report(comparison.history(), "lora.png")


if __name__ == "__main__":
    main()
