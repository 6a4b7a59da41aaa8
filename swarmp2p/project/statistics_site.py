"""What a node tells the built-in analyses about its site, and the warnings that they leave for the site's operator."""

import hmac
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarmp2p.common.file_names import MANIFEST_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.common.home import key_of
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import RESULTS_DIR, ProjectDir
from swarmp2p.programs.statistics_program import ANALYSIS_FILE, SITE_WARNINGS_FILE
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.sandbox.untrusted_output import prefixed_script_output_lines
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.program import require_statistics_installed

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.small_groups import SmallGroups

MAX_SITE_WARNINGS_BYTES = 1 << 16


def identify_site(runner: TrainingScriptRunner, manifest: Manifest) -> dict[str, Any]:
    """Return this site's position and name, a secret that reveals nothing of its key, and a study's sites.

    Raises:
        ConfigError: If this member is not a founder.
    """
    key = key_of(runner.home)
    if key.address not in manifest.founders:
        raise ConfigError(
            "Built-in analyses are computed by the swarm's founders, but this node's key is not a founder's key.",
            "To include another site, propose a new study with it.",
        )
    index = manifest.founders.index(key.address)
    name = read_names(names_file(runner.folder / MANIFEST_FILE)).get(key.address, f"site {index + 1}")
    secret = hmac.digest(key.secret, b"swarmp2p data fingerprint " + manifest.digest, "sha256")
    run = StudyRunSettings.load(runner.folder.path)
    return {"index": index, "name": name, "secret": secret.hex(), "study_sites": run.sites if run else []}


def pin_format_version(folder: Path, report: Callable[[str], None]) -> None:
    """Write the current `version` into the `analysis.toml` of a new proposal."""
    files = AnalysisFiles.read(folder / TRAINING_SCRIPT_DIR)
    if (pinned := files.with_version()) is not files:
        write_file_readable_by_others(folder / TRAINING_SCRIPT_DIR / ANALYSIS_FILE, pinned.analysis_text)
        report(
            f"Set `version = {pinned.settings.version}` in {ANALYSIS_FILE}, which is the current format of the sums."
        )


def read_small_groups(
    folder: ProjectDir, files: AnalysisFiles, terms: Manifest, study_sites: Sequence[str]
) -> "SmallGroups":
    """Judge the table in a project directory. Raise `ConfigError` if it is missing or the site refuses the whole plan."""
    require_statistics_installed()
    from swarmp2p.statistics.analyses.small_groups import find_small_groups

    return find_small_groups(files, find_project_table(folder), len(terms.founders), study_sites)


def summarize_small_groups(groups: "SmallGroups") -> Iterator[str]:
    """Yield what the operator must know about the site's small groups before the site signs."""
    yield from (f"This site will withhold, for too few patients, {line}" for line in groups.refused)
    titles = ", ".join(groups.needing_consent)
    if groups.has_consent:
        yield (
            "This site has consented to small groups for these analyses and sites. To withdraw that, remove "
            f"their code from `send_small_groups` in {os.path.relpath(groups.settings_file)}."
        )
    elif titles:
        yield (
            f"This site has small groups, which its review lists. Without your consent, no site gets: {titles}.\n"
            f"To consent, put this line at the top of {os.path.relpath(groups.settings_file)} before the analyses "
            f"start:\n  {groups.consent_line}"
        )
    if groups.alternatives and (groups.refused or not groups.has_consent):
        yield "\n".join(["You can pass the following on to the proposer. It has no counts.", *groups.alternatives])


def read_site_warnings(folder: Path) -> list[str]:
    """Return the warnings about withheld analyses and this site's data that a project directory's last run has left."""
    path = folder / RESULTS_DIR / SITE_WARNINGS_FILE
    if path.is_symlink() or not path.is_file():  # Any script can write to this directory.
        return []
    with path.open("rb") as file:
        text = file.read(MAX_SITE_WARNINGS_BYTES).decode(errors="replace").strip()
    return prefixed_script_output_lines(text) if text else []
