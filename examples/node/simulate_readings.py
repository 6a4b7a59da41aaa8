"""Synthetic sensor readings for trying out the node: `python simulate_readings.py DEVICE [--physical] > readings.csv`.

Each device mostly sees one state of its machine and rarely the others, so it learns little alone.
"""

import sys

import numpy as np

CSV_HEADER = "temperature,vibration,current,pressure,speed,noise,state"
NUM_READINGS = 300
MAIN_STATE_PROBABILITY = 0.9
PHYSICAL_CENTERS = (60, 3, 12, 5, 1450, 75)
PHYSICAL_SCALES = (5, 0.5, 1, 0.2, 30, 3)


def readings(device: int, *, physical: bool = False) -> list[str]:
    """Return the CSV lines of the device with this number, which are the same on every call.

    The values are standardized, or with `physical` in °C, mm/s, A, bar, rpm and dB.
    """
    rng = np.random.default_rng((2024, device))
    centers = np.random.default_rng(2024).normal(scale=1.2, size=(3, 6))
    probabilities = np.full(3, (1 - MAIN_STATE_PROBABILITY) / 2)
    probabilities[device % 3] = MAIN_STATE_PROBABILITY
    states = rng.choice(3, size=NUM_READINGS, p=probabilities)
    values = centers[states] + rng.normal(size=(NUM_READINGS, 6))
    if physical:
        values = values * PHYSICAL_SCALES + PHYSICAL_CENTERS
    return [
        ",".join([*(f"{value:.3f}" for value in row), str(state)]) for row, state in zip(values, states, strict=True)
    ]


if __name__ == "__main__":
    if len(sys.argv) < 2 or not sys.argv[1].isdecimal() or sys.argv[2:] not in ([], ["--physical"]):
        sys.exit("usage: python simulate_readings.py DEVICE [--physical] (DEVICE is a non-negative integer)")
    print(CSV_HEADER, *readings(int(sys.argv[1]), physical="--physical" in sys.argv), sep="\n")
