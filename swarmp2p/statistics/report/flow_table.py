"""The flow from the rows that the sites have read to the rows of each analysis."""

from collections.abc import Iterator

from swarmp2p.statistics.analyses.regression_result import RowFlow
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report import narrative
from swarmp2p.statistics.report.content import Block, Notice, Record, Table, format_count
from swarmp2p.statistics.report.disclosure import Disclosure


def describe_flow(results: StatisticsResults, rules: Disclosure) -> Iterator[Block]:
    """Yield the table of the rows that were read, excluded and analyzed."""
    dictionary, rows, tidy = results.plan.dictionary, [], list[Record]()
    head = ["analysis", "step", "rows", *["patients"] * bool(dictionary.patient_id)]
    for analysis, flow in _list_flows(results):
        exclusions = (("excluded", reason, count) for reason, count in flow.excluded.items() if count.rows)
        for step, reason, count in (("read", "", flow.read), *exclusions, ("analyzed", "", flow.analyzed)):
            own = rules.unrounded() if step == "analyzed" else select_flow_rules(results, rules)
            shown = own.count(*count), own.count(count.patients)
            rows.append([analysis, f"{step}: {reason}" if reason else step, *map(format_count, shown)][: len(head)])
            tidy.append(
                {"analysis": analysis, "step": step, "reason": reason, "n.rows": shown[0], "n.patients": shown[1]}
            )
    if results.plan.version == 1 and dictionary.skips_unlabeled:
        yield Notice(
            f"Rows without {dictionary.label} may be missing from all counts, because older releases of swarmp2p skip "
            "them. To rule that out, repeat the analyses."
        )
    yield rules.describe()
    note = "A row counts toward the first reason that applies."
    if not dictionary.patient_id:
        note += " No patient identifier was declared, so each row counts as one patient."
    elif results.plan.settings.repeated_patients != "refuse":
        note += " A patient with several rows can count in several steps."
    if rows:
        yield Table("flow", "Rows read, excluded and analyzed", head, rows, note, 2, tidy=tidy)


def select_flow_rules(results: StatisticsResults, rules: Disclosure) -> Disclosure:
    """Return the rules for the numbers of rows that were read and excluded, which all analyses share."""
    return rules.unrounded(*(count.patients for _, flow in _list_flows(results) for count in flow.excluded.values()))


def _list_flows(results: StatisticsResults) -> Iterator[tuple[str, RowFlow]]:
    for key in results.plan.settings.split():
        if key == "cohort" and results.cohort:
            yield "Cohort table", results.cohort.flow
        if key == "survival" and results.survival:
            yield "Survival curves", results.survival.flow
        if model := results.all_models.get(key):
            yield narrative.title_model(key), model.flow
