"""The results of a simulation: its rounds, its best and final models, and the local-only and centralized baselines."""

import json
import logging
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarmp2p.common.csv_output import format_csv
from swarmp2p.common.extras import install_command
from swarmp2p.common.files import require_safe_output_path
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.detail_summary import describe_bad_calibration
from swarmp2p.ml.merge.tensors import write_weights_with_framework_metadata
from swarmp2p.ml.merge.training_methods import PERSONALIZED_MODEL_METRIC_PREFIX
from swarmp2p.ml.merge.weights_description import (
    MODEL_DESCRIPTION_METADATA_KEYS,
    TABLE_METADATA_KEY,
    WeightsWithMetadata,
)
from swarmp2p.ml.personal_layers import with_personal_names
from swarmp2p.ml.privacy.trial import UnchargedSpending
from swarmp2p.ml.tied_tensors import copy_with_aliases, is_loadable_as_stored
from swarmp2p.peer.files.model_comparison import ModelComparison
from swarmp2p.peer.files.saved_models import ModelKind, parse_model_kind
from swarmp2p.simulation.data import Metrics

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SimulatedRound:
    """The result of one merged round of a simulation.

    Args:
        number: The round number, starting at 1.
        merged: The CID of the merged model.
        included: The number of updates that were merged.
        metrics: The metrics of the merged model.
        members: Each member's own metrics for the merged model, by member name.
        seconds: The time of the merge, in seconds since the simulation began.
        bytes: The average number of bytes that a member of a real swarm would receive in the round.
        limited: The members whose updates were scaled down.
        sat_out: The members that had too few rows, each with the reason.
    """

    number: int
    merged: str
    """The merged model's CID, which real peers with the same learners would also produce."""
    included: int
    """The number of updates that were merged. With nested swarms, these are the updates of the inner swarms."""
    metrics: Metrics
    """The merged model's metrics, from the `evaluate` argument of `simulate` or else the members' weighted mean."""
    members: Mapping[str, Metrics]
    """Each member's own metrics for the merged model, by member name."""
    seconds: float
    """The time of the merge, in seconds since the simulation began."""
    bytes: int
    """The average number of bytes that a member of a real swarm would receive in this round."""
    limited: tuple[str, ...] = ()
    """The names of the members whose updates were scaled down, because they were far larger than the others'."""
    sat_out: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The reason of each member that had too few rows to send an update, by member name."""

    @property
    def metric(self) -> float | None:
        """The value of the primary (first) metric, or None if there are no metrics."""
        return next(iter(self.metrics.values()), None)

    @property
    def metric_name(self) -> str:
        """The name of the primary (first) metric, or "metric" if there are no metrics."""
        return next(iter(self.metrics), "metric")

    def line(self, *, head: bool = False) -> str:
        """Format this round as a row of the history table.

        Args:
            head: Whether to put the table's header line before the row.

        Returns:
            The text, without a trailing newline.
        """
        member_values = [metrics[self.metric_name] for metrics in self.members.values() if self.metric_name in metrics]
        low, high = (
            (_format_metric(min(member_values)), _format_metric(max(member_values))) if member_values else ("", "")
        )
        width = _metric_column_width(self.metric_name)
        line = f"{self.number:>7}  {_format_metric(self.metric):>{width}}  {low:>8}  {high:>8}  {self.seconds:>7.1f}"
        other_metrics = [*self.metrics.items()][1:]
        line += "".join(f"  {_format_metric(value):>{_metric_column_width(name)}}" for name, value in other_metrics)
        names = "".join(f"  {name:>{_metric_column_width(name)}}" for name, _ in other_metrics)
        header = f"{'round':>7}  {self.metric_name:>{width}}  {'lowest':>8}  {'highest':>8}  seconds{names}\n"
        return header + line if head else line

    def __str__(self) -> str:
        return (
            f"round {self.number}: {self.metric_name} {_format_metric(self.metric) or 'unknown'}, {self.seconds:.1f} s"
        )


@dataclass(slots=True, repr=False)
class History:
    """The result of `simulate`: the metrics of every round, the best and the final model, and any baselines.

    Args:
        rounds: The merged rounds in order.
        alone: The metrics of each member's local-only model, evaluated like the merged models.
        at_home: The metrics of each member's local-only model, evaluated by that member.
        central: The metrics of the centrally trained model, for each round.
        parts: The row indices of each member's data.
        final: The weights of the last merged model.
        interrupted: Whether Ctrl-C ended the simulation early.
        details: The last merged model's calibration, threshold, subgroup and per-case results.
        held_out: Each member's metrics for the model that the other members trained without it.
        held_out_details: The detailed results of those models.
        best: The weights of the model that the members chose as the best.
        best_round: The round of that model.
        best_by: The name of the metric by which they chose it.
        stop_reason: Why the members stopped before the last round, if they did.
        ended_by: The members whose training loops ran out and ended the training.
        is_best_judged: Whether enough members validated to choose `best`.
        model_comparisons: The members for which `best` and `final` clearly differ.
    """

    rounds: list[SimulatedRound] = field(default_factory=list)
    alone: dict[str, Metrics] = field(default_factory=dict)
    """With `compare`, the metrics of the model that each member trained alone, evaluated like the merged models."""
    at_home: dict[str, Metrics] = field(default_factory=dict)
    """With `compare`, the metrics of the model that each member trained alone, evaluated only by that member."""
    central: list[Metrics] = field(default_factory=list)
    """With `compare`, the metrics of a model trained on all data, after as many batches as all members had trained by
    each round.
    """
    parts: Mapping[str, Any] = field(default_factory=dict)
    """The indices of each member's rows of `data`, by member name, or None for a member that loaded its own data."""
    final: Mapping[str, Any] = field(default_factory=dict)
    """The weights of the last merged model by name, as the same kind of arrays or tensors that the learners use."""
    interrupted: bool = False
    """Whether Ctrl-C ended the simulation early."""
    details: Mapping[str, Any] = field(default_factory=dict)
    """If `evaluate` returns `ClassificationResults` or `SampleScores`, the last merged model's detailed results by
    member and together, in the form of the key `details` of `swarmp2p sites --json`.
    """
    held_out: dict[str, Metrics] = field(default_factory=dict)
    """With `leave_one_out`, each member's own metrics for the last model of a swarm that trained without that member."""
    held_out_details: Mapping[str, Any] = field(default_factory=dict)
    """With `leave_one_out`, the detailed results at the held-out members, in the same form as `details`."""
    model_metadata: Mapping[str, str] = field(default_factory=dict)
    """The model's header metadata. `save` keeps the entries that describe it, such as its columns and classes."""
    standard_models: dict[str, Metrics] = field(default_factory=dict)
    """With `swarmp2p simulate --compare` on a table, the metrics of scikit-learn's standard models by name."""
    best: Mapping[str, Any] = field(default_factory=dict)
    """The weights of the model that the members chose as the best. If the members
    report no metric, this is the last merged model.
    """
    best_round: int = 0
    """The number of the round that produced `best`."""
    best_by: str | None = None
    """The name of the members' metric by which they chose `best`."""
    stop_reason: str | None = None
    """Why the members stopped before the last round: "patience", "target", or "vote" with `ended_by`. Otherwise None."""
    ended_by: tuple[str, ...] = field(default=(), kw_only=True)
    """The members whose training loops ran out, so that the swarm stopped before the model could forget their data."""
    is_best_judged: bool = False
    """Whether enough members validated to choose `best`. Otherwise, it is the last merged model."""
    model_comparisons: Mapping[str, ModelComparison] = field(default_factory=dict)
    """By member name, the scores of `best` and `final` where one is clearly worse. `model_warning` words them."""
    default_model: ModelKind = "best"
    """The model that `weights` and `save` give, as in a real swarm: "best", or "latest" in a swarm without an end."""
    _personal_layers: tuple[str, ...] = field(default=(), init=False)
    privacy_spending: UnchargedSpending = field(default_factory=UnchargedSpending, init=False, compare=False)
    """What the members have spent under named privacy budgets. If you use `weights` without `save`, call its `charge()`."""

    @property
    def weights(self) -> Mapping[str, Any]:
        """The shared weights of the model that `load_weights` would return after a real swarm."""
        return self.best if self.default_model == "best" else self.final

    @property
    def metric(self) -> float | None:
        """The primary metric of the last merged model, or None if there is none."""
        return self.rounds[-1].metric if self.rounds else None

    @property
    def best_metric(self) -> float | None:
        """The primary (first) metric of the best model, or None if there is none. It may not be the metric `best_by`."""
        return self.rounds[self.best_round - 1].metric if self.rounds else None

    def model_warning(self, which: ModelKind | None = None) -> str:
        """Say at which members the "best" or the "latest" model is clearly worse than the other. The text may be empty."""
        kind = parse_model_kind(which, self.default_model)
        names = [name for name, each in self.model_comparisons.items() if each.worse == kind]
        if not names:
            return ""
        others = f" (and likewise at {', '.join(names[1:])})" if names[1:] else ""
        return self.model_comparisons[names[0]].describe(f"the validation data of member {names[0]}{others}")

    def save(self, path: str | Path, which: ModelKind | None = None) -> None:
        """Write a model as a safetensors file, as `SwarmPeer.export` does. It lists any personal layers as missing.

        If the learners have named privacy budgets, the first call charges the simulated training to their real ledgers.

        Args:
            path: The file to write.
            which: The "latest" model, which is `final`, or the "best" one. By default, the one in `weights`.

        Raises:
            ConfigError: If `which` is invalid, `path` is not writable, it holds a key or a manifest, or a privacy
                budget is too small.
        """
        kind = parse_model_kind(which, self.default_model)
        destination = require_safe_output_path(Path(path))  # A wrong path must not cost the budget.
        self.privacy_spending.charge()
        weights = WeightsWithMetadata(self.best if kind == "best" else self.final)
        kept = (*MODEL_DESCRIPTION_METADATA_KEYS, TABLE_METADATA_KEY)
        weights.metadata |= {key: text for key, text in self.model_metadata.items() if key in kept}
        weights.metadata = with_personal_names(weights.metadata, self._personal_layers)
        schema = write_weights_with_framework_metadata(weights, destination)
        if not is_loadable_as_stored(schema):
            copy_with_aliases(destination, destination, schema)
        if which is None and (warning := self.model_warning()):
            _log.warning("%s", warning)

    def to_json(self, path: str | Path | None = None) -> str:
        """Serialize the metrics of the rounds and baselines as JSON. The weights are not included.

        Args:
            path: An optional file to which the text is also written.

        Returns:
            The JSON text.

        Raises:
            ConfigError: If `path` is not writable, or it holds a key or a manifest.
        """
        compared: dict[str, object] = {"alone": self.alone, "at_home": self.at_home, "central": self.central}
        optional = {"details": self.details, "held_out": self.held_out, "held_out_details": self.held_out_details}
        optional["standard_models"] = self.standard_models
        compared |= {name: value for name, value in optional.items() if value}
        compared |= {"best_round": self.best_round, "stop_reason": self.stop_reason}
        text = json.dumps({"rounds": [asdict(round_) for round_ in self.rounds], **compared}, indent=1)
        return _write_text_if_path_given(text + "\n", path)

    def to_csv(self, path: str | Path | None = None) -> str:
        """Serialize the rounds as CSV, with one row per round, member and metric.

        The member column is empty for the merged model's overall metrics. The results of leave-one-site-out validation
        come last, with "held out" in the round column.

        Args:
            path: An optional file to which the text is also written.

        Returns:
            The CSV text.

        Raises:
            ConfigError: If `path` is not writable, or it holds a key or a manifest.
        """
        rows: list[list[object]] = [["round", "member", "metric", "value"]]
        for round_ in self.rounds:
            for member, metrics in {"": round_.metrics, **round_.members}.items():
                rows.extend([round_.number, member, name, value] for name, value in metrics.items())
        for member, metrics in self.held_out.items():
            rows.extend(["held out", member, name, value] for name, value in metrics.items())
        return _write_text_if_path_given(format_csv(rows), path)

    def table(self) -> str:
        """Return a text table of each round's metrics, followed by the `comparison` and the `held_out_table`, if any.

        Each row also shows the lowest and highest value of the primary metric among the members.
        """
        compared = "".join(f"\n\n{text}" for text in (self.comparison(), self.held_out_table()) if text)
        return "\n".join([*(round_.line(head=not position) for position, round_ in enumerate(self.rounds))]) + compared

    def held_out_table(self) -> str:
        """Return a text table of each member's metrics for the model that was trained without it.

        Returns:
            The table, or an empty string if the simulation ran without `leave_one_out`.
        """
        if not self.held_out:
            return ""
        names = [*dict.fromkeys(name for metrics in self.held_out.values() for name in metrics)]
        rows = [["held out", *names]]
        rows += [
            [member, *(_format_metric(metrics.get(name)) for name in names)]
            for member, metrics in self.held_out.items()
        ]
        widths = [max(map(_metric_column_width, column)) for column in zip(*rows, strict=True)]
        return "\n".join("  ".join(map(str.rjust, row, widths)) for row in rows)

    def describe_best(self) -> str:
        """Return a sentence about the best model and any early stop, or an empty string if the last model is the best."""
        sentences = []
        if self.ended_by:
            sentences.append(
                f"Training stopped early, because the training loop ended at {', '.join(self.ended_by)}. To train for more "
                "rounds, give it more epochs."
            )
        elif self.stop_reason is not None:
            cause = "reached its target" if self.stop_reason == "target" else "no longer improved"
            sentences.append(f"Training stopped early, because the model {cause}.")
        if self.rounds and (names := ", ".join(self.rounds[-1].sat_out)):
            sentences.append(f"These members sat out the last round, because they had too few rows: {names}.")
        if 0 < self.best_round < len(self.rounds):
            sentences.append(f"The members keep the model of round {self.best_round} as the best one.")
            best, last = self.rounds[self.best_round - 1], self.rounds[-1]
            name = self.best_by if self.best_by and self.best_by in last.metrics else last.metric_name
            if name in best.metrics and name in last.metrics:
                values = _format_metric(best.metrics[name]), _format_metric(last.metrics[name])
                sentences.append(f"Its {name} is {values[0]}, and that of the last model is {values[1]}.")
        return " ".join(sentences)

    def calibration_warnings(self) -> list[str]:
        """Return a sentence for each way in which the last merged model is badly calibrated on the members' test data."""
        return describe_bad_calibration(self.details) if self.details else []

    def comparison(self) -> str:
        """Return a text table that compares the last merged model with the local-only and centralized baselines.

        Returns:
            The table, or an empty string if the simulation ran without `compare`.
        """
        if not self.alone and not self.central:
            return ""
        name = self.rounds[0].metric_name
        lines: list[tuple[str, float | None, str]] = []
        for label, models in (("at home", self.at_home), ("alone", self.alone)):
            values = [metrics[name] for metrics in models.values() if name in metrics]
            # Skip "at home" if it equals "alone", as it does when all members evaluate on the same data.
            if values and (label == "alone" or models != self.alone):
                spread = f"  {_format_metric(min(values))} to {_format_metric(max(values))}"
                lines.append((label, sum(values) / len(values), spread))
        lines.append(("swarm", self.rounds[-1].metric, ""))
        if self.central:
            lines.append(("central", self.central[-1].get(name), ""))
        if values := [
            member_metrics[PERSONALIZED_MODEL_METRIC_PREFIX + name]
            for member_metrics in self.rounds[-1].members.values()
            if PERSONALIZED_MODEL_METRIC_PREFIX + name in member_metrics
        ]:
            lines.append(
                (
                    "personal",
                    sum(values) / len(values),
                    f"  {_format_metric(min(values))} to {_format_metric(max(values))}",
                )
            )
        label_width = max(7, *(len(label) for label, _, _ in lines))
        return "\n".join(
            f"{label:>{label_width}}  {_format_metric(value):>{_metric_column_width(name)}}{spread}"
            for label, value, spread in lines
        )

    def plot(self, path: str | Path | None = None) -> "Figure":
        """Plot the primary metric by round, together with the members' own metrics and any baselines.

        Args:
            path: An optional file to write, in the format of its extension: .pdf, .svg or .png.

        Returns:
            The matplotlib figure, which a notebook displays.

        Raises:
            ConfigError: If matplotlib (the `plot` extra) is not installed, no round has a metric, or `path` is not
                writable.
        """
        try:
            from swarmp2p.ml.plots import plot_training_curves, save_figure
        except ModuleNotFoundError as error:
            if error.name != "matplotlib":
                raise
            raise ConfigError(
                "Plotting requires matplotlib, which is not installed.", f"Install with: {install_command('plot')}"
            ) from None
        if not any(round_.metrics for round_ in self.rounds):
            raise ConfigError(
                "Cannot plot the history, because no round has any metrics.",
                "Return a metric from the learner's `evaluate` method.",
            )
        name = self.rounds[0].metric_name
        members = {
            member: [round_.members[member].get(name) for round_ in self.rounds] for member in self.rounds[0].members
        }
        baselines: dict[str, float | Sequence[float | None]] = {}
        if alone := [metrics[name] for metrics in self.alone.values() if name in metrics]:
            baselines["alone"] = sum(alone) / len(alone)
        if self.central:
            central = [metrics.get(name) for metrics in self.central[: len(self.rounds)]]
            baselines["central"] = central + [None] * (len(self.rounds) - len(central))
        swarm = [round_.metrics.get(name) for round_ in self.rounds]
        # If all members evaluate on the same data, their curves equal the swarm's and are omitted.
        member_curves = members if any(set(curve) - {None} and curve != swarm for curve in members.values()) else {}
        figure = plot_training_curves(
            [round_.number for round_ in self.rounds], name, swarm, [*member_curves.items()], baselines
        )
        if path is not None:
            save_figure(figure, require_safe_output_path(Path(path)))
        return figure

    def __repr__(self) -> str:
        """Return the table of rounds, which is how a notebook displays the history."""
        return self.table()


def _format_metric(value: float | None) -> str:
    return "" if value is None else f"{value:.4g}" if abs(value) >= 10 else f"{value:.4f}"


def _metric_column_width(name: str) -> int:
    return max(len(name), 8)


def _write_text_if_path_given(text: str, path: str | Path | None) -> str:
    if path is not None:
        require_safe_output_path(Path(path)).write_text(text, encoding="utf-8")
    return text
