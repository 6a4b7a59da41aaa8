"""Each site's data."""

import time
from pathlib import Path

import numpy as np


def load(site_name):
    number = int(site_name.removeprefix("site-"))
    x = np.random.default_rng(number).normal(number / 4, size=(8 + 8 * number, 4)).astype(np.float32)
    return x, x @ np.arange(4, dtype=np.float32) / 4 + number / 4


def pause_if_asked(current_round):
    if Path(f"pause-in-round-{current_round + 1}").exists() and not Path("paused").exists():
        Path("paused").touch()
        print("The client waits to be killed.")
        time.sleep(600)
