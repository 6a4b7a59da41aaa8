"""The benchmark's results as Markdown tables, and their comparison with the goals."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import mean
from typing import Literal

from benchmarks.learning.biased_sites.runs import CODECS, MAIN_TRAINERS, TRAINERS, Outcome, Run
from benchmarks.learning.biased_sites.scenarios import Scenario

Model = Literal["best", "latest"]

MAX_POINTS_BEHIND_FEDAVG: dict[Model, float] = {"best": 1, "latest": 3}
MAX_MEAN_POINTS_BEHIND_POOLED = 1.5
MAX_MEAN_POINTS_BEHIND_PLAIN = 0.3
MAX_POINTS_BEHIND_PLAIN = 1
MODEL_NAMES: dict[Model, str] = {"best": "exported", "latest": "latest"}
SCORE_NOTE = (
    "Cells give the test score of the exported / latest model, as a mean over the seeds. Accuracy, R² and Dice are in "
    "percent. For a perplexity, lower is better, and 2% of the cross-entropy loss counts as one point."
)


def _format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    lines.insert(1, "|---" * len(header) + "|")
    return "\n".join(lines)


def _label(row: Scenario) -> str:
    return f"{row.label} (reserved)" if row.is_reserved else row.label


class Report:
    """The outcomes of some runs. A table or a goal is left out if one of its trainers has not run."""

    def __init__(self, results: Mapping[Run, Outcome]) -> None:
        self._results = results
        self._outcomes: dict[tuple[Scenario, str], list[Outcome]] = defaultdict(list)
        for run, outcome in results.items():
            self._outcomes[run.scenario, run.trainer].append(outcome)
        self._rows = list(dict.fromkeys(run.scenario for run in results))
        self._classification_rows = [row for row in self._rows if row.is_classification]
        self._trainers = {run.trainer for run in results}

    def score(self, row: Scenario, trainer: str, model: Model = "best") -> float:
        """Return the mean test score over the seeds."""
        return mean(each.best if model == "best" else each.latest for each in self._outcomes[row, trainer])

    def points_behind(self, row: Scenario, trainer: str, reference: str, model: Model = "best") -> float:
        """Return by how many points the model of `trainer` is worse than that of the trainer `reference`."""
        return row.objective.points_behind(self.score(row, trainer, model), self.score(row, reference, model))

    def classification_accuracies(self, trainer: str) -> list[float]:
        """Return the accuracy of the exported model in each classification row, in percent."""
        return [100 * self.score(row, trainer) for row in self._classification_rows]

    def runs_where_only_auto_diverges(self) -> list[Run]:
        """Return the diverged runs of `auto` for which FedAvg has run with the same seed, and has not diverged."""
        return [
            run
            for run, outcome in self._results.items()
            if run.trainer == "auto" and outcome.has_diverged
            if (plain := self._results.get(run._replace(trainer="FedAvg"))) and not plain.has_diverged
        ]

    def to_markdown(self) -> str:
        sections = []
        if self._classification_rows and self._trainers.difference(MAIN_TRAINERS):
            sections += ["Accuracy of the exported model, in percent:", self._classification_table()]
        if self._trainers.intersection(MAIN_TRAINERS):
            sections += [SCORE_NOTE, self._score_table()]
        if {"FedAvg", "auto"} <= self._trainers:
            sections += [self._fedavg_goal(model) for model in MAX_POINTS_BEHIND_FEDAVG]
        if {"Pooled", "auto"} <= self._trainers:
            sections += [
                f"Goal: a mean gap of exported models to pooled training of at most {MAX_MEAN_POINTS_BEHIND_POOLED} points.",
                self._pooled_gap_table(),
            ]
        if {"FedAvg", "auto"} <= self._trainers:
            failures = [f"\n* {run}" for run in self.runs_where_only_auto_diverges()]
            sections.append(f"Runs in which only auto diverges:{''.join(failures) or ' none'}")
        return "\n\n".join(sections)

    def codec_table(self) -> str:
        """Return each row's score with plain updates, and what the other codecs gain and send relative to them."""
        others = [name for name in CODECS if name != "plain"]
        lines = []
        for row in self._rows:
            sent = {name: self._outcomes[row, name][0].bytes_per_round for name in CODECS}
            gains = [f"{-self.points_behind(row, name, 'plain'):+.2f}" for name in others]
            shares = [f"{sent[name] / sent['plain']:.0%}" for name in others]
            lines.append([str(row), row.objective.format_score(self.score(row, "plain")), *gains, *shares])
        lines.append(["Mean", "", *(f"{-self._mean_behind_plain(name):+.2f}" for name in others), "", ""])
        return _format_table(["Row", "plain", "Default", "Masks", "Default's bytes", "Masks' bytes"], lines)

    def missed_codec_goals(self) -> list[str]:
        """Describe where the exported model of the default codec or of the masks is too far behind that of `plain`."""
        misses = []
        for name in CODECS:
            gaps = {str(row): self.points_behind(row, name, "plain") for row in self._rows}
            misses += [f"{name}, {row}: {gap:.2f}" for row, gap in gaps.items() if gap > MAX_POINTS_BEHIND_PLAIN]
            if (gap := self._mean_behind_plain(name)) > MAX_MEAN_POINTS_BEHIND_PLAIN:
                misses.append(f"{name}, on average: {gap:.2f}")
        return misses

    def _mean_behind_plain(self, trainer: str) -> float:
        return mean(self.points_behind(row, trainer, "plain") for row in self._rows)

    def _classification_table(self) -> str:
        trainers = [trainer for trainer in TRAINERS if trainer in self._trainers]
        groups = {_label(row): [row] for row in self._classification_rows}
        groups["Mean"] = self._classification_rows
        groups["Mean of the reserved rows"] = [row for row in self._classification_rows if row.is_reserved]
        lines = [
            [label, *(f"{100 * mean(self.score(row, trainer) for row in rows):.1f}" for trainer in trainers)]
            for label, rows in groups.items()
            if rows
        ]
        return _format_table(["Task, optimizer, sites", *trainers], lines)

    def _score_table(self) -> str:
        trainers = [trainer for trainer in MAIN_TRAINERS if trainer in self._trainers]
        lines = []
        for row in self._rows:
            rounds = self._outcomes[row, trainers[0]][0].rounds
            scores = [
                " / ".join(row.objective.format_score(self.score(row, trainer, model)) for model in MODEL_NAMES)
                for trainer in trainers
            ]
            lines.append([_label(row), row.objective.name, f"{row.interval} × {rounds}", *scores])
        return _format_table(["Task, optimizer, sites", "Score", "Interval × rounds", *trainers], lines)

    def _fedavg_goal(self, model: Model) -> str:
        limit = MAX_POINTS_BEHIND_FEDAVG[model]
        gaps = {row: self.points_behind(row, "auto", "FedAvg", model) for row in self._rows}
        misses = [f"\n* {row}: {gap:.2f} points behind" for row, gap in gaps.items() if gap > limit]
        return (
            f"Goal: the {MODEL_NAMES[model]} model of auto is never more than {limit:.1f} points behind that of FedAvg. "
            f"The largest gap is {max(gaps.values()):.2f}, and {len(misses)} of {len(gaps)} rows miss the goal."
            + "".join(misses)
        )

    def _pooled_gap_table(self) -> str:
        trainers = [trainer for trainer in ("FedAvg", "auto") if trainer in self._trainers]
        other_rows = [row for row in self._rows if not row.is_classification]
        groups = {
            "All": self._rows,
            "Classification": self._classification_rows,
            "Other kinds": other_rows,
            "Other kinds, reserved": [row for row in other_rows if row.is_reserved],
        }
        lines = []
        for label, rows in groups.items():
            if not rows:
                continue
            gaps = {trainer: mean(self.points_behind(row, trainer, "Pooled") for row in rows) for trainer in trainers}
            verdict = "met" if gaps["auto"] <= MAX_MEAN_POINTS_BEHIND_POOLED else "missed"
            lines.append([label, str(len(rows)), *(f"{gap:.2f}" for gap in gaps.values()), verdict])
        table = _format_table(["Rows", "Count", *trainers, "Goal"], lines)
        gap_by_row = {row: self.points_behind(row, "auto", "Pooled") for row in self._rows}
        wide = [f"\n* {row}: {gap:.2f}" for row, gap in gap_by_row.items() if gap > MAX_MEAN_POINTS_BEHIND_POOLED]
        return f"{table}\n\nRows in which auto is further behind than that:{''.join(wide) or ' none'}"
