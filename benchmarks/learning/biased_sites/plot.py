"""The benchmark's picture, which the README shows."""

from collections.abc import Mapping, Sequence
from statistics import mean

import numpy as np
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.ticker import PercentFormatter

LABELS = {
    "Pooled": "All data pooled",
    "auto": 'Swarm, method="auto"',
    "FedAvg": "Swarm, plain FedAvg",
    "Alone": "Each site alone",
}


def plot_accuracy(accuracies: Mapping[str, Sequence[float]]) -> Figure:
    """Plot each trainer's accuracies in percent, with a dot for each scenario and a bar for their mean."""
    figure = Figure(figsize=(7, 2.3), layout=ConstrainedLayoutEngine(w_pad=0.2))  # A browser's font may be wider.
    axes = figure.add_subplot()
    for position, trainer in enumerate(LABELS):
        values = accuracies[trainer]
        axes.barh(position, mean(values), height=0.7, color="#56b4e9" if trainer == "auto" else "0.85")
        offsets = np.linspace(-0.25, 0.25, len(values))  # These keep equal values apart.
        axes.plot(values, position + offsets, "o", color="0.2", markersize=2.5)
        axes.text(102, position, f"{mean(values):.1f}%", verticalalignment="center", fontweight="bold")
    axes.set_yticks(range(len(LABELS)), list(LABELS.values()))
    axes.tick_params(left=False)
    axes.invert_yaxis()
    axes.set_xlim(0, 100)
    axes.xaxis.set_major_formatter(PercentFormatter())
    axes.set_xlabel(f"Test accuracy in {len(accuracies['auto'])} scenarios (dots), and its mean (bars)")
    axes.spines[["left", "top", "right"]].set_visible(False)
    return figure
