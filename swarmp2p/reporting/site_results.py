"""Evaluation results by site, combined from the members' signed test results and checked against the chain.

The version for members has everything that each site disclosed. The public version has nothing from which a small count
can be derived.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import nlargest

from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.core.training_summary import describe_round
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.detail_summary import PUBLISHED_METRIC_DECIMALS, summarize_details
from swarmp2p.ml.detailed_results import DetailedResults, SiteResults
from swarmp2p.ml.metrics import (
    METRICS_NOT_REVEALING_CLASS_SIZES,
    MIN_CLASS_SIZE_TO_DISCLOSE,
    ClassifierTestResults,
    EstimateWithConfidenceInterval,
    paired_differences_from_baseline,
    pooled_site_metrics,
)
from swarmp2p.ml.small_counts import (
    can_publish_overall_metrics,
    can_publish_together,
    can_publish_total,
    is_publishable_score,
)
from swarmp2p.peer.evaluation.masked_sums import aggregate_masked_site_scores, estimate_summed_risk_distribution
from swarmp2p.peer.evaluation.signed_results import (
    RECENT_ROUNDS_IN_RESULTS_TABLE,
    EvaluatedModel,
    EvaluationResult,
    ResultsTable,
    Statement,
    format_address_as_hex,
    statements_of_kind,
)
from swarmp2p.reporting.state import DashboardState
from swarmp2p.reporting.view_model import JsonObject

REDACTED_SMALL_COUNT_LABEL, REDACTED_LARGE_COUNT_LABEL, WITHHELD_VALUE_LABEL = (
    f"<{MIN_CLASS_SIZE_TO_DISCLOSE}",
    f"≥{MIN_CLASS_SIZE_TO_DISCLOSE}",
    "withheld",
)


def latest_site_result_tables(state: DashboardState) -> dict[Address, Statement[ResultsTable]]:
    """Return the latest table of test results that each member has shared, except expelled members.

    The tables are keyed by the member's account address and ordered by its name.
    """
    history = state.past
    tables = {
        history.owner_of(statement.member): statement
        for statement in statements_of_kind(state.statements, ResultsTable)
    }
    members = [owner for owner in tables if owner in history.people and history.people[owner].departure != "expelled"]
    return {owner: tables[owner] for owner in sorted(members, key=lambda owner: state.display_name(owner).lower())}


def _find_training_round(state: DashboardState, tested: EvaluatedModel) -> int | None:
    """Return the training's round of a merged model. All inherited models have the contract's round 0."""
    summary = state.summarize()
    is_best = (tested.round, tested.model) == (
        summary.best.contract_round,
        cid_text(summary.best.digest, state.manifest.size),
    )
    return summary.best.round if is_best else summary.round_of_model(tested.round)


def model_display_name(state: DashboardState, tested: EvaluatedModel) -> str:
    """Return a human-readable name for a tested model, such as "swarm, round 7" or "north, alone"."""
    if tested.trained_by is None:
        return f"swarm, {describe_round(_find_training_round(state, tested))}"
    owner = state.display_name(state.past.owner_of(from_hex(tested.trained_by)))
    return f"{owner}, {'alone' if tested.alone else 'last update'}"


def has_class_too_small_to_publish(scores: ClassifierTestResults) -> bool:
    """Return whether any class has so few test samples that publishing their number would be a privacy risk."""
    return min(scores.cases) < MIN_CLASS_SIZE_TO_DISCLOSE


def reveals_small_count(result: EvaluationResult, metric: str) -> bool:
    """Return whether a result has a rare class, or its `metric` is a per-case score from which a small count follows."""
    scores = result.details.case_scores if result.details else ()
    return (
        result.is_redacted
        or (result.scores is not None and has_class_too_small_to_publish(result.scores))
        or any(score.name == metric and not is_publishable_score(score) for score in scores)
    )


def sites_with_rare_test_class(state: DashboardState) -> set[Address]:
    """Return the sites known to have a class with few test samples, from their own results or from results summed over
    several sites. A site also counts if the swarm's metric is a per-case score that would reveal a small count.
    """
    tables, metric = latest_site_result_tables(state), state.manifest.metric.name
    sites = {owner for owner in tables for item in tables[owner].says.results if reveals_small_count(item, metric)}
    for model in {table.says.share.model for table in tables.values() if table.says.share is not None}:
        if (
            total := aggregate_masked_site_scores([*tables.values()], model)
        ) is not None and has_class_too_small_to_publish(total[0]):
            sites |= {state.past.owner_of(item.member) for item in total[1]}
    return sites


@dataclass(frozen=True, slots=True)
class _PublishableTestScores:
    """The parts of a site's test metrics and sample counts that can be published without revealing the size of a rare
    class.
    """

    total: int | str
    classes: Mapping[str, int | str]
    metrics: Sequence[str] | None
    """The names of the metrics that may be shown, or None for all of them."""


def _publishable_scores(scores: ClassifierTestResults, *, merged: bool) -> _PublishableTestScores:
    """Select the parts of `scores` that can be published without revealing the size of a small class.

    If a class is small, the other classes' counts would reveal it together with the total, and so would the intervals
    of their metrics. The total is shown only if it leaves every count from 0 to 9 possible for each small class.

    The accuracy of a model that always predicts one class is that class's share, and the sites' own models come close
    to that. Overall metrics are therefore shown only for a `merged` model that gets cases of more than one class right.
    """
    if not has_class_too_small_to_publish(scores):
        return _unredacted_scores(scores)
    classes = {
        name: REDACTED_SMALL_COUNT_LABEL if cases < MIN_CLASS_SIZE_TO_DISCLOSE else REDACTED_LARGE_COUNT_LABEL
        for name, cases in zip(scores.classes, scores.cases, strict=True)
    }
    if not can_publish_total(scores):
        return _PublishableTestScores(
            REDACTED_SMALL_COUNT_LABEL if scores.total < MIN_CLASS_SIZE_TO_DISCLOSE else WITHHELD_VALUE_LABEL,
            classes,
            (),
        )
    return _PublishableTestScores(
        scores.total,
        classes,
        METRICS_NOT_REVEALING_CLASS_SIZES if merged and can_publish_overall_metrics(scores) else (),
    )


def _disclose_with_small_sites(total: int, sites: Sequence[ClassifierTestResults]) -> _PublishableTestScores:
    """Select the parts of a pooled result that includes small sites. An exact total would reveal a withheld one."""
    shows_totals = all(isinstance(_publishable_scores(site, merged=True).total, int) for site in sites)
    return _PublishableTestScores(
        total if shows_totals else f"≥{total - total % MIN_CLASS_SIZE_TO_DISCLOSE}",
        dict.fromkeys(sites[0].classes, REDACTED_LARGE_COUNT_LABEL),
        ("AUC", *METRICS_NOT_REVEALING_CLASS_SIZES),
    )


def _unredacted_scores(scores: ClassifierTestResults) -> _PublishableTestScores:
    return _PublishableTestScores(scores.total, dict(zip(scores.classes, scores.cases, strict=True)), None)


def results_by_site(state: DashboardState, *, public: bool = False) -> JsonObject:
    """Return the evaluation results by site, in the form of the `by_site` key of `swarmp2p rounds --json`.

    With `public`, metrics are rounded and anything that reveals a small number of samples is withheld.
    """
    return _SiteResultsBuilder(state, public).as_json()


class ResultFormatter:
    """A converter of test results to JSON. With `public`, it rounds them and withholds what reveals a small count."""

    def __init__(self, metric: str, public: bool) -> None:
        self._metric, self._public = metric, public

    def result_columns(
        self, result: EvaluationResult, best: EvaluationResult | None = None, *, is_redacted: bool
    ) -> JsonObject:
        """Return a site's counts and metrics, and the gain of `best` over them. `is_redacted` withholds plain numbers."""
        scores, metric = result.scores, self._metric
        # Any number other than the swarm's metric may be a count.
        public_names: tuple[str, ...] = () if is_redacted else (metric,)
        if result.is_redacted:  # The site has applied the report's rules to these.
            public_names = METRICS_NOT_REVEALING_CLASS_SIZES
        numbers = {name: item for name, item in result.numbers.items() if not self._public or name in public_names}
        point_values = {
            name: {"value": self._round_if_public(value), "low": None, "high": None} for name, value in numbers.items()
        }
        if scores is None:
            columns: JsonObject = {"cases": None, "classes": None, "metrics": point_values, "recalls": {}, "gain": {}}
            return columns | {"is_redacted": result.is_redacted}
        disclosure = self._select_disclosure(scores, result)
        row = self._score_columns(disclosure, scores.estimates(), scores.recalls())
        row["metrics"] |= {
            name: item
            for name, item in point_values.items()
            if name not in row["metrics"] and disclosure.metrics is None
        }
        gain_estimates = (
            {}
            if best is None or best.scores is None
            else paired_differences_from_baseline(best.scores, scores, result.correlations)
        )
        return row | {"gain": self._estimates_json(gain_estimates, disclosure), "is_redacted": False}

    def _select_disclosure(self, scores: ClassifierTestResults, tested: EvaluatedModel) -> _PublishableTestScores:
        return (
            _publishable_scores(scores, merged=tested.trained_by is None)
            if self._public
            else _unredacted_scores(scores)
        )

    def _score_columns(
        self,
        disclosure: _PublishableTestScores,
        metrics: Mapping[str, EstimateWithConfidenceInterval],
        recalls: Mapping[str, EstimateWithConfidenceInterval],
    ) -> JsonObject:
        return {
            "cases": disclosure.total,
            "classes": disclosure.classes,
            "metrics": self._estimates_json(metrics, disclosure),
            "recalls": self._estimates_json(recalls, disclosure) if disclosure.metrics is None else {},
        }

    def _estimates_json(
        self, estimates: Mapping[str, EstimateWithConfidenceInterval], disclosure: _PublishableTestScores
    ) -> JsonObject:
        return {
            name: {part: self._round_if_public(value) for part, value in estimate._asdict().items()}
            for name, estimate in estimates.items()
            if disclosure.metrics is None or name in disclosure.metrics
        }

    def _round_if_public(self, value: float) -> float:
        return round(value, PUBLISHED_METRIC_DECIMALS) + 0.0 if self._public else value


class _SiteResultsBuilder(ResultFormatter):
    """A builder that combines the sites' result tables into the JSON of `results_by_site`."""

    def __init__(self, state: DashboardState, public: bool) -> None:
        super().__init__(state.manifest.metric.name, public)
        self._state, self._tables = state, latest_site_result_tables(state)
        self._small_class_sites = sites_with_rare_test_class(state) if public else set()
        members = () if state.view is None else state.view.members
        self._observers = {member.owner for member in members if member.is_observer}
        best = None if state.view is None else state.summarize().best
        self._best_round = None if best is None else best.contract_round
        self._best_cid = None if best is None else cid_text(best.digest, state.manifest.size)
        self._is_best_judged = state.best_label == "best"

    def as_json(self) -> JsonObject:
        state, head = self._state, self._model_cid(self._state.past.head_round)
        return {
            "statements": [
                {
                    "member": to_hex(owner), "name": state.display_name(owner), "cid": table.cid, "tells": table.says.tells,
                    "lends": table.says.lends, "final": table.says.final == head, "packages": table.says.packages,
                }
                for owner, table in self._tables.items()
            ],
            "models": [self._model_json(tested) for tested in self._tested_models()],
        }  # fmt: skip

    def _model_cid(self, round_: int) -> str | None:
        record, manifest = self._state.past.rounds.get(round_), self._state.manifest
        digest = manifest.genesis if not round_ else record.merged if record is not None else b""
        return cid_text(digest, manifest.size) if digest else None

    def _tested_models(self) -> Iterator[EvaluatedModel]:
        """Yield the models whose test results are shown: the best model, the latest merged models, and the members'
        locally trained models.

        A merged model must be recorded on the blockchain, and a local model must appear in its own member's table of
        results.
        """
        reported_rounds = {
            entry.round for table in self._tables.values() for entry in table.says.results if entry.trained_by is None
        }
        reported_rounds |= {table.says.share.round for table in self._tables.values() if table.says.share is not None}
        last_rounds = nlargest(RECENT_ROUNDS_IN_RESULTS_TABLE, self._state.past.lineage())
        for round_ in dict.fromkeys([self._best_round, *last_rounds]):
            if round_ not in reported_rounds:
                continue
            model = self._best_cid if round_ == self._best_round else self._model_cid(round_)
            if model is not None:
                yield EvaluatedModel(model=model, round=round_)
        for table in self._tables.values():
            local_models = (entry for entry in (table.says.loan, *table.says.results) if entry is not None)
            yield from [entry for entry in local_models if entry.trained_by == format_address_as_hex(table.member)][:1]

    def _results_for_model(self, model: str | None, trained_by: str | None) -> dict[Address, EvaluationResult]:
        return {
            owner: result
            for owner, table in self._tables.items()
            for result in table.says.results
            if (result.model, result.trained_by) == (model, trained_by)
        }

    def _model_json(self, tested: EvaluatedModel) -> JsonObject:
        state, results = self._state, self._results_for_model(tested.model, tested.trained_by)
        best = self._results_for_model(self._best_cid, None) if tested.trained_by else {}
        return {
            "model": tested.model,
            "name": model_display_name(state, tested),
            "round": None if tested.trained_by else tested.round,
            "training_round": None if tested.trained_by else _find_training_round(state, tested),
            "best": tested.trained_by is None and tested.round == self._best_round,
            "is_best_judged": self._is_best_judged,
            "trained_by": tested.trained_by and to_hex(state.past.owner_of(from_hex(tested.trained_by))),
            "alone": tested.alone,
            "sites": [self._site_row(owner, result, best.get(owner)) for owner, result in results.items()],
            "together": [*self._pooled_rows(tested, results), *self._masked_sum_rows(tested)],
            "details": self._details_json(tested, results),
        }

    def _details_json(self, tested: EvaluatedModel, results: Mapping[Address, EvaluationResult]) -> JsonObject:
        """Return the calibration, threshold, subgroup and per-case rows. They are empty except for the best model."""
        sites, absent = list[SiteResults](), self._name_sites_without(results)
        if tested.trained_by is not None or tested.round != self._best_round:
            return summarize_details(sites)
        for owner, result in results.items():
            name, cid = self._state.display_name(owner), self._tables[owner].cid
            if result.details is None or owner in self._small_class_sites:
                absent.append(name)
            else:
                sites.append(SiteResults(name, result.scores, result.details, (cid,), owner not in self._observers))
        summed = []  # No site could take the small counts out of a masked sum, so it is always shown as in a report.
        if (masked_sum := aggregate_masked_site_scores([*self._tables.values()], tested.model)) is not None:
            scores, tables = masked_sum
            details, cids = (
                DetailedResults(estimate_summed_risk_distribution(tables)),
                tuple(table.cid for table in tables),
            )
            total = SiteResults(f"sum of {len(tables)} sites", scores, details, cids, is_pooled=False)
            summed = summarize_details([total], public=True)["calibration"]
        summary = summarize_details(sites, public=self._public, absent=absent)
        return summary | {"calibration": summary["calibration"] + summed}

    def _name_sites_without(self, results: Mapping[Address, EvaluationResult]) -> list[str]:
        """Name the members that train, and have shared no result for a model."""
        members = () if self._state.view is None else self._state.view.members
        trainers = [member.owner for member in members if member.status.enrolled and not member.is_observer]
        return sorted(self._state.display_name(owner) for owner in trainers if owner not in results)

    def _site_row(self, owner: Address, result: EvaluationResult, best: EvaluationResult | None) -> JsonObject:
        row: JsonObject = {
            "member": to_hex(owner),
            "name": self._state.display_name(owner),
            "statements": [self._tables[owner].cid],
        }
        return row | self.result_columns(result, best, is_redacted=owner in self._small_class_sites)

    def _pooled_rows(self, tested: EvaluatedModel, results: Mapping[Address, EvaluationResult]) -> Iterator[JsonObject]:
        """Yield the table rows that combine several sites' test scores for one model. Together with the sites' own
        rows, they reveal no small count.
        """
        scores_by_site = {owner: result.scores for owner, result in results.items() if result.scores is not None}
        common_classes = [
            classes for classes, _ in Counter(scores.classes for scores in scores_by_site.values()).most_common(1)
        ]
        scores_by_site = {
            owner: scores
            for owner, scores in scores_by_site.items()
            if scores.classes in common_classes and owner not in self._observers
        }
        visible_metrics = {
            owner: self._select_disclosure(scores, tested).metrics for owner, scores in scores_by_site.items()
        }
        with_metrics, fully_disclosed = (
            [owner for owner in scores_by_site if visible_metrics[owner] != ()],
            [owner for owner in scores_by_site if visible_metrics[owner] is None],
        )
        small = [scores for owner, scores in scores_by_site.items() if owner not in fully_disclosed]
        shows_all = tested.trained_by is None and can_publish_together(small)
        widest = [*scores_by_site] if shows_all else with_metrics
        for sites in (widest, fully_disclosed) if widest != fully_disclosed else (fully_disclosed,):
            if len(sites) > 1:
                site_scores = [scores_by_site[owner] for owner in sites]
                classes = {
                    name: sum(entry.cases[class_index] for entry in site_scores)
                    for class_index, name in enumerate(site_scores[0].classes)
                }
                total = sum(classes.values())
                left_out = [self._state.display_name(owner) for owner in results if owner not in sites]
                left_out += self._name_sites_without(results)
                row = self._group_row(
                    f"together, without {', '.join(left_out)}" if left_out else "together",
                    [self._tables[owner] for owner in sites],
                )
                disclosure = (
                    _PublishableTestScores(total, classes, None)
                    if sites == fully_disclosed
                    else _disclose_with_small_sites(total, site_scores)
                    if shows_all
                    else _PublishableTestScores(total, {}, METRICS_NOT_REVEALING_CLASS_SIZES)
                )
                yield row | self._score_columns(disclosure, pooled_site_metrics(site_scores), {})

    def _masked_sum_rows(self, tested: EvaluatedModel) -> Iterator[JsonObject]:
        masked_sum = aggregate_masked_site_scores([*self._tables.values()], tested.model)
        if masked_sum is not None:
            scores, tables = masked_sum
            columns = self._score_columns(
                _publishable_scores(scores, merged=True), scores.estimates(), scores.recalls()
            )
            yield self._group_row(f"sum of {len(tables)} sites", tables) | columns | {"summed": True}

    def _group_row(self, name: str, tables: Sequence[Statement[ResultsTable]]) -> JsonObject:
        members = [to_hex(self._state.past.owner_of(table.member)) for table in tables]
        return {"name": name, "members": members, "statements": [table.cid for table in tables], "summed": False}
