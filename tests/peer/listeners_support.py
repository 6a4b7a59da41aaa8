"""Helpers that `test_listeners.py` shares with other tests."""

import numpy as np

START = {"mean": np.zeros(3, np.float32)}
