"""Publication-quality plots of training, survival, ROC and calibration curves. They need the `plot` extra."""

import io
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any, TypeAlias

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from swarmp2p.core.errors import ConfigError

MAX_INDIVIDUALLY_PLOTTED_MEMBERS = 8
"""The number of members above which their curves are replaced by a band that contains the middle 80%."""
_FIGURE_WIDTH, _FIGURE_HEIGHT = 6.3, 3.6
"""The figure size in inches. The width matches the text of an A4 or Letter page."""
_LINE_STYLES = ("-", "--", ":", "-.", (0, (9, 3)), (0, (3, 3)), (0, (8, 2, 1, 2, 1, 2)), (0, (1, 4)))
_LINE_COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#a67c00", "#6a4fc0", "#00748a", "#5d6675")
"""Colors based on the Okabe-Ito palette, which most color-blind people can distinguish. Line styles differ too."""
_BASELINE_STYLES = {"alone": (0, (10, 4)), "central": (0, (5, 2, 1, 2)), "target": (0, (2, 3))}

MetricCurve: TypeAlias = Sequence[float | None]
"""A metric's value for each round, with None for rounds without a value."""


class NotebookFigure(Figure):
    """A figure that notebooks display even if matplotlib has not been configured for them."""

    def _repr_png_(self) -> bytes:
        out = io.BytesIO()
        self.savefig(out, format="png", dpi=150)
        return out.getvalue()


def plot_training_curves(
    rounds: Sequence[int],
    metric: str,
    swarm: MetricCurve,
    members: Sequence[tuple[str, MetricCurve]],
    baselines: Mapping[str, float | MetricCurve] | None = None,
) -> Figure:
    """Plot a metric by round, for the swarm as a whole and for each member.

    Args:
        rounds: The round numbers.
        metric: The name of the metric, for the axis label.
        swarm: The swarm's curve.
        members: The name and curve of each member.
        baselines: Constants or curves to compare with, under the names "alone", "central" and "target".
    """
    with matplotlib.rc_context({"font.size": 9}):
        figure = NotebookFigure(figsize=(_FIGURE_WIDTH, _FIGURE_HEIGHT), layout="constrained")
        axes = figure.add_subplot()
        if len(members) > MAX_INDIVIDUALLY_PLOTTED_MEMBERS:
            _draw_percentile_band(axes, rounds, [curve for _, curve in members])
        else:
            for (name, curve), style, color in zip(members, _LINE_STYLES, _LINE_COLORS, strict=False):
                _draw_curve(axes, rounds, curve, label=name, linestyle=style, color=color, linewidth=1.1)
        _draw_curve(axes, rounds, swarm, label="swarm", color="black", linewidth=2.2)
        for name, value in (baselines or {}).items():
            level = [value] * len(rounds) if isinstance(value, float) else value
            _draw_curve(axes, rounds, level, label=name, color="0.3", linewidth=0.9, linestyle=_BASELINE_STYLES[name])
        axes.set_xlabel("round")
        axes.set_ylabel(_escape_mathtext(metric))
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, fontsize=8)
    return figure


def plot_survival_curves(times: Any, groups: Mapping[str, tuple[Any, Any, Any, Any]], unit: str) -> Figure:
    """Plot Kaplan-Meier curves with their intervals, and the numbers at risk below them.

    Args:
        times: The time points.
        groups: For each group's name, four arrays with one value per time point: survival, its lower and upper bounds,
            and the number at risk.
        unit: The label of the time axis.
    """
    ticks = [tick for tick in MaxNLocator(6).tick_values(0, times[-1]) if 0 <= tick <= times[-1]]
    steps = []
    for name, (*curves, at_risk) in groups.items():
        levels = (np.r_[1, np.nan_to_num(curve[at_risk > 0])] for curve in curves)
        steps.append((name, np.r_[0, times[at_risk > 0]], *levels, at_risk[np.searchsorted(times, ticks)]))
    return plot_survival_steps(steps, ticks, unit)


def plot_survival_steps(groups: Sequence[tuple[Any, ...]], ticks: Sequence[float], unit: str) -> Figure:
    """Plot survival curves that each have their own times.

    Args:
        groups: Each group's name, times, survival, lower bounds, upper bounds, and numbers at risk at the `ticks`.
        ticks: The labeled times.
        unit: The label of the time axis.
    """
    with matplotlib.rc_context({"font.size": 9}):
        height = 0.2 * len(groups)
        figure = NotebookFigure(figsize=(_FIGURE_WIDTH, _FIGURE_HEIGHT + height), layout="constrained")
        axes, risk_axes = figure.subplots(2, sharex=True, height_ratios=[_FIGURE_HEIGHT - 1, height])
        for row, (group, style, color) in enumerate(zip(groups, cycle(_LINE_STYLES), cycle(_LINE_COLORS))):
            name, steps, survival, lower, upper, at_risk = group
            axes.step(
                steps, survival, where="post", label=_escape_mathtext(name), linestyle=style, color=color, linewidth=1.4
            )
            axes.fill_between(steps, lower, upper, step="post", color=color, alpha=0.15, linewidth=0)
            for tick, count in zip(ticks, at_risk, strict=True):
                risk_axes.text(tick, row, str(count), ha="center", va="center", color=color)
        axes.set(xlabel=_escape_mathtext(unit), ylabel="survival", xticks=ticks, ylim=(0, 1.02))
        axes.tick_params(labelbottom=True)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, fontsize=8)
        risk_axes.set(
            yticks=range(len(groups)),
            yticklabels=[_escape_mathtext(name) for name, *_ in groups],
            ylim=(len(groups) - 0.5, -0.5),
        )
        risk_axes.set_title("Number at risk", loc="left", fontsize=9)
        risk_axes.tick_params(length=0, labelbottom=False, pad=8)
        risk_axes.spines[:].set_visible(False)
    return figure


def plot_roc_curves(curves: Mapping[str, tuple[Any, Any]]) -> Figure:
    """Plot ROC curves.

    Args:
        curves: For each curve's name, its false positive rates and its true positive rates. The first is emphasized.
    """
    with matplotlib.rc_context({"font.size": 9}):
        figure, axes = _create_unit_square("1 − specificity", "sensitivity")
        for (name, rates), style in zip(curves.items(), _emphasize_first_line(), strict=False):
            axes.plot(*rates, label=_escape_mathtext(name), clip_on=False, **style)
        figure.legend(frameon=False, fontsize=8, loc="outside right upper")
    return figure


def plot_calibration_curves(curves: Mapping[str, tuple[Any, Any, Any, Any]]) -> Figure:
    """Plot observed against predicted risks. The first curve is emphasized and shown with its intervals.

    Args:
        curves: For each curve's name, four arrays with one value per bin: the mean predicted risk, the observed
            proportion of events, and the lower and upper bounds of that proportion.
    """
    with matplotlib.rc_context({"font.size": 9}):
        figure, axes = _create_unit_square("predicted risk", "observed proportion")
        for index, (name, style) in enumerate(zip(curves, _emphasize_first_line(), strict=False)):
            predicted, observed, lower, upper = curves[name]
            axes.plot(
                predicted, observed, marker="o", markersize=3, label=_escape_mathtext(name), clip_on=False, **style
            )
            if not index:
                axes.vlines(predicted, lower, upper, color=style["color"], linewidth=0.9)
        figure.legend(frameon=False, fontsize=8, loc="outside right upper")
    return figure


def render_inline_svg(figure: Figure) -> str:
    """Return a figure as an `<svg>` element for an HTML page. Its text is escaped, and the output is reproducible."""
    buffer = io.StringIO()
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "report"}):
        figure.savefig(buffer, format="svg", metadata=dict.fromkeys(("Creator", "Date", "Format", "Type")))
    return re.sub(r"^.*?(?=<svg)", "", buffer.getvalue(), flags=re.DOTALL)


def save_figure(figure: Figure, path: Path) -> None:
    """Save a figure in the format of the file extension: pdf, svg, png, or any other that matplotlib supports.

    Raises:
        ConfigError: The format is not supported.
    """
    # Text stays text, so a journal's editors can change its font.
    with matplotlib.rc_context({"svg.fonttype": "none", "pdf.fonttype": 42}):
        try:
            figure.savefig(path, dpi=300)
        except ValueError as error:
            raise ConfigError(
                f"Could not save the plot to {path}: {error}.", "Use a file name that ends in .pdf, .svg or .png."
            ) from None


def _create_unit_square(xlabel: str, ylabel: str) -> tuple[Figure, Axes]:
    """Create a figure whose axes both run from 0 to 1, with a diagonal for reference."""
    figure = NotebookFigure(figsize=(_FIGURE_WIDTH, _FIGURE_HEIGHT), layout="compressed")
    axes = figure.add_subplot()
    axes.plot([0, 1], [0, 1], color="0.7", linewidth=0.8)
    axes.set(xlabel=xlabel, ylabel=ylabel, xlim=(0, 1), ylim=(0, 1), aspect="equal")
    axes.spines[["top", "right"]].set_visible(False)
    return figure, axes


def _emphasize_first_line() -> Iterator[dict[str, Any]]:
    """Yield a bold line style, and then thin ones without end."""
    yield {"color": "black", "linewidth": 2.0, "zorder": 3}
    for style, color in cycle(zip(_LINE_STYLES, _LINE_COLORS, strict=True)):
        yield {"color": color, "linestyle": style, "linewidth": 1.1}


def _draw_curve(axes: Axes, rounds: Sequence[int], curve: MetricCurve, *, label: str, **style: Any) -> None:
    """Draw a curve with a gap for each missing value. A value between two gaps becomes a dot."""
    is_known = [False, *(value is not None for value in curve), False]
    if not any(is_known):
        return
    isolated = [index for index in range(len(curve)) if is_known[index : index + 3] == [False, True, False]]
    if isolated:
        style |= {"marker": ".", "markevery": isolated}
    values = [float("nan") if value is None else value for value in curve]
    axes.plot(rounds, values, label=_escape_mathtext(label), **style)


def _draw_percentile_band(axes: Axes, rounds: Sequence[int], curves: Sequence[MetricCurve]) -> None:
    columns = [sorted(value for value in column if value is not None) for column in zip(*curves, strict=True)]
    known = [(number, column) for number, column in zip(rounds, columns, strict=True) if column]
    low, high = ([column[round((len(column) - 1) * quantile)] for _, column in known] for quantile in (0.1, 0.9))
    label, color = "middle 80% of members", _LINE_COLORS[0]
    axes.fill_between([number for number, _ in known], low, high, color=color, alpha=0.2, linewidth=0, label=label)


def _escape_mathtext(text: str) -> str:
    """Escape dollar signs, so that matplotlib does not render part of a name as a formula."""
    return text.replace("$", r"\$")
