"""The results of a model at sites that took no part in training or selecting it."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.ml.detail_summary import PUBLISHED_METRIC_DECIMALS, summarize_details
from swarmp2p.ml.detailed_results import SiteResults
from swarmp2p.peer.evaluation.signed_results import EvaluationResult
from swarmp2p.reporting.site_results import ResultFormatter, reveals_small_count
from swarmp2p.reporting.site_tables import JsonObject, build_model_tables, describe_event_class
from swarmp2p.reporting.tables import DisplayTable


@dataclass(frozen=True, slots=True)
class ExternalValidation:
    """The signed results for a run's best model, by the name of the validation site."""

    results: Mapping[str, EvaluationResult] = field(default_factory=dict)

    def as_json(self, metric: str, *, public: bool = False) -> JsonObject:
        """Return the rows `sites` and the `details`. With `public`, they are rounded and reveal no small count."""
        formatter, rows, detailed = ResultFormatter(metric, public), [], []
        for name, result in self.results.items():
            is_redacted = public and reveals_small_count(result, metric)
            rows.append({"name": name} | formatter.result_columns(result, is_redacted=is_redacted))
            if result.details is not None and not is_redacted:
                detailed.append(SiteResults(f"{name} (external)", result.scores, result.details, is_pooled=False))
        return {"sites": rows, "details": summarize_details(detailed, public=public)}

    def describe(self) -> str:
        """Say in one sentence who has validated the model."""
        if not self.results:
            return "No site outside the swarm has validated the model."
        return f"This does not apply to the external validation at {join_with_and([*self.results])}."


def build_validation_tables(
    validation: JsonObject, title: str = "External validation", decimals: int = PUBLISHED_METRIC_DECIMALS
) -> list[DisplayTable]:
    """Lay out the output of `ExternalValidation.as_json`."""
    if not validation["sites"]:
        return []
    main, *others = build_model_tables({"best": True, "training_round": None, "together": [], **validation}, decimals)
    note = "These sites took no part in training or selecting the model. Intervals are 95% confidence intervals."
    note += describe_event_class(validation["sites"])
    return [
        replace(main, title=title, note=note),
        *(replace(table, title=f"{title}: {table.title}") for table in others if table.rows),
    ]
