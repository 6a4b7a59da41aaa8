"""The description of a site's own small groups for its review. None of it is sent."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME
from swarmp2p.statistics.analyses.accepted_models import find_accepted_models
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.disclosure_gate import Finding, Status
from swarmp2p.statistics.analyses.model_format import StatisticsModelFormat
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.program import read_table_settings
from swarmp2p.statistics.analyses.site_table import read_site_table
from swarmp2p.tables.reader import silence_table_read_warnings


@dataclass(frozen=True, slots=True)
class SmallGroups:
    """A site's small groups, as lines of plain text without their numbers of patients."""

    refused: list[str]
    """The groups that are not sent even with consent, each with the change that would help."""
    counted: list[str]
    """The groups that are sent with consent, if the other sites report enough patients."""
    uncounted: list[str]
    """The groups that are sent with consent, whatever the other sites have."""
    needing_consent: list[str]
    """The titles of the analyses that are withheld without consent."""
    alternatives: list[str]
    """All obstacles to each refused model, and the model that passes instead."""
    has_consent: bool
    consent_line: str
    settings_file: Path


def find_small_groups(files: AnalysisFiles, table: Path, sites: int, study_sites: Sequence[str]) -> SmallGroups:
    """Judge a site's table as its node will. `study_sites` has the IDs of a study's sites, and is otherwise empty.

    Raises:
        ConfigError: If the table does not suit the plan, or the site must refuse the whole plan.
    """
    own = read_table_settings(table, files.dictionary)
    with silence_table_read_warnings():
        rows = read_site_table(table, files.dictionary, own)
    model_format = StatisticsModelFormat(files, sites)
    site = SiteData(rows, 0, max(own.min_count, files.settings.min_count), own.shares_site_statistics)
    model_format.require_current_version()
    model_format.check_site(site)
    gate = model_format.gate
    consenting_site = replace(site, sends_small_groups=True)
    consenting = gate.assess(consenting_site)

    def describe(finding: Finding) -> str:
        text = f"{gate.title(finding.check.release)}: {gate.describe_finding(consenting_site, finding)}"
        text += f" ({finding.details})" * bool(finding.details)
        if finding.status == Status.REFUSED:
            text += f". {finding.check.suggest_change(files.settings)}"
        return escape_to_single_line(text)

    refused = [each for each in consenting.findings if each.status == Status.REFUSED]
    sent = [each for each in consenting.findings if each.check.release not in consenting.refused]
    # A release that is refused because of an earlier one is sent after all if another site withholds that one.
    for check in (each.check for each in refused if each.check.compares_releases):
        alone = gate.assess_alone(consenting_site, check.release)
        sent += (each for each in alone.findings if each.check.release not in alone.refused)

    def list_sent(status: Status) -> list[str]:
        return [*dict.fromkeys(map(describe, _drop_repeats(each for each in sent if each.status == status)))]

    alternatives = find_accepted_models(model_format.plan, [site]) if gate.assess(site).findings else []
    code = files.consent_code(sites, study_sites)
    codes = ", ".join(f'"{each}"' for each in dict.fromkeys([*own.small_group_consents, code]))
    lost = [gate.find_largest_loss(site, each.check.release) for each in gate.assess(site).findings]
    return SmallGroups(
        [*map(describe, refused)],
        list_sent(Status.NEEDS_COUNTS),
        list_sent(Status.CLEAR),
        [escape_to_single_line(gate.title(each)) for each in dict.fromkeys(lost) if each not in consenting.refused],
        [line for model in alternatives for line in model.describe()],
        code in own.small_group_consents,
        f"send_small_groups = [{codes}]",
        own.path or table.with_name(SITE_SETTINGS_FILENAME),
    )


def _drop_repeats(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Leave out a group that an earlier analysis has too, and a difference that lies within the listed groups."""
    listed: set[int] = set()
    covered = 0
    for finding in findings:
        if not finding.rows or (finding.rows & ~covered if finding.check.other else finding.rows not in listed):
            listed.add(finding.rows)
            covered |= finding.rows
            yield finding
