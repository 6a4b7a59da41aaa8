"""The figures of a report. They are drawn from published values only, so their coordinates reveal nothing further."""

import textwrap
from collections.abc import Sequence
from typing import Any

import matplotlib.style
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import FormatStrFormatter, LogLocator, MaxNLocator, NullFormatter

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.ml.plots import plot_calibration_curves, plot_roc_curves, plot_survival_steps, render_inline_svg
from swarmp2p.statistics.report.content import NOT_FOR_PUBLICATION, Plot, format_count

_WIDTH, _COLOR = 6.3, "#0072b2"
_STYLE: list[str | dict[str, Any]] = [
    "tableau-colorblind10",
    {"font.size": 9, "text.parse_math": False, "axes.spines.top": False, "axes.spines.right": False},
]


def render_plot(plot: Plot, *, exact: bool = False) -> dict[str, str]:
    """Return a plot as `<svg>` elements by file name. A histogram has one for each column, and other plots have one."""
    with matplotlib.style.context(_STYLE):
        figures = _draw(plot, exact)
        for figure in figures if exact else ():
            figure.supxlabel(NOT_FOR_PUBLICATION, color="#b00020", fontsize=9, fontweight="bold")
        return {
            f"{plot.name}{f'_{number}' * (plot.kind == 'histogram')}.svg": render_inline_svg(figure)
            for number, figure in enumerate(figures, 1)
        }


def _draw(plot: Plot, exact: bool) -> list[Figure]:
    columns = {name: tuple(map(np.array, zip(*points, strict=True))) for name, points in plot.series.items()}
    if plot.kind == "roc":
        return [plot_roc_curves({name: (x, y) for name, (x, y) in columns.items()})]
    if plot.kind == "calibration":
        return [plot_calibration_curves({name: (x, y, low, high) for name, (x, y, low, high) in columns.items()})]
    if plot.kind == "histogram":
        return [_plot_histogram(name, labels.tolist(), counts.tolist()) for name, (labels, counts) in columns.items()]
    if plot.kind != "survival":
        return [_plot_forest(plot)]
    # The events of a combined step happen before it, so its band reaches down to the next level's bound.
    curves = [
        (
            _label(name, 24),
            times,
            survival,
            low if exact else np.r_[low[1:], low[-1]],
            high,
            [*map(format_count, plot.at_risk[name].values())],
        )
        for name, (times, survival, low, high) in columns.items()
    ]
    with matplotlib.rc_context({"text.parse_math": True}):  # That function escapes its labels itself.
        figure = plot_survival_steps(curves, [*next(iter(plot.at_risk.values()))], _label(plot.axis_label))
    if legend := figure.axes[0].get_legend():
        legend.set_title(_label(plot.legend_title))
        legend.get_title().set_parse_math(False)
    return [figure]


def _label(text: str, width: int = 40) -> str:
    return textwrap.fill(escape_to_single_line(text), width, max_lines=2, placeholder="…")


def _plot_histogram(name: str, labels: Sequence[str], counts: Sequence[int]) -> Figure:
    figure = Figure(figsize=(_WIDTH / 2, 2.5), layout="constrained")
    axes = figure.add_subplot()
    axes.bar_label(axes.barh(range(len(counts)), counts, color=_COLOR), [*map(str, counts)], padding=2, fontsize=8)
    axes.set_yticks(range(len(labels)), labels, fontsize=8)
    axes.set(xticks=[], xlim=(0, 1.2 * max(counts)), ylim=(len(counts) - 0.5, -0.5))
    axes.spines["bottom"].set_visible(False)
    figure.suptitle(_label(name), fontsize=9, fontweight="bold")
    return figure


def _plot_forest(plot: Plot) -> Figure:
    values, lows, highs = np.array([points[0] for points in plot.series.values()], np.float64).T
    figure = Figure(figsize=(_WIDTH, 0.7 + 0.3 * len(values)), layout="constrained")
    axes, positions = figure.add_subplot(), range(len(values))
    axes.axvline(float(plot.kind == "ratios"), color="0.6", linewidth=0.8)
    axes.hlines(positions, lows, highs, color=_COLOR, linewidth=1.4)
    axes.plot(values, positions, "s", color=_COLOR, markersize=4)
    if plot.kind == "ratios":
        axes.set_xscale("log")
        decades = np.ptp(np.log10(axes.get_xlim()))
        axes.xaxis.set_major_locator(
            LogLocator(subs=(1,) if decades > 3 else (1, 2, 5))
            if decades > 0.7
            else MaxNLocator(6, steps=[1, 2, 5, 10])
        )
        axes.xaxis.set_major_formatter(FormatStrFormatter("%.10g"))
        axes.xaxis.set_minor_formatter(NullFormatter())
    axes.set_yticks(positions, [*map(_label, plot.series)])
    axes.set(xlabel=plot.axis_label, ylim=(len(values) - 0.5, -0.5))
    return figure
