"""Archived project folders of earlier releases, and a clock shift for resuming them."""

from pathlib import Path

ARCHIVES = sorted((Path(__file__).parents[1] / "released" / "folders").glob("*.tar.xz"))
CLOCK = """
import time
real_time = time.time
time.time = lambda: real_time() + {offset}
"""
"""A `sitecustomize` module that shifts the clock of every command, including the chain's process."""
