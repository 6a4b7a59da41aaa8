"""The entry point of a built-in program at a site. Importing this module needs neither pandas nor SciPy."""

import logging
from pathlib import Path
from typing import TYPE_CHECKING

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import (
    DataDictionary,
    SiteSettings,
    loaded_data_dictionary_paths,
    read_site_settings,
)
from swarmp2p.programs.project_dir import RESULTS_DIR
from swarmp2p.programs.statistics_program import SITE_WARNINGS_FILE
from swarmp2p.sandbox.script_api import get_script_context, run_learner
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.swarm_settings import require_allowed_by_site, require_suitable_swarm_settings

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.learner import StatisticsLearner

_log = logging.getLogger(__name__)


def require_statistics_installed() -> None:
    """Raise `ConfigError` if a package that the built-in analyses or their report need is missing."""
    require_package_extra_installed("statistics", "pandas", "scipy", "matplotlib", "jinja2")


def read_table_settings(table_file: Path, dictionary: DataDictionary) -> SiteSettings:
    """Return the settings in the `own.toml` of a site's table, or the defaults if the table has none."""
    from swarmp2p.tables.reader import find_site_settings

    path = find_site_settings(table_file)
    return SiteSettings() if path is None else read_site_settings(path, dictionary)


def describe_site_differences(learner: "StatisticsLearner") -> list[str]:
    """Return warnings about the columns in which a site seems to use another unit or coding than the other sites."""
    return [f"Check the column {warning.column!r}. {warning.message}" for warning in learner.compare_with_totals()]


@simplify_user_facing_errors()
def run_statistics() -> None:
    """Take part in the analyses of `program/analysis.toml`, with the table in `data/`.

    The `train.py` that `swarmp2p new --for statistics` writes calls this function. `swarmp2p report` shows the results.

    Raises:
        ConfigError: If the program or the swarm's settings are invalid, the site has too few rows, or no node has
            started the script.
    """
    require_statistics_installed()
    from swarmp2p.statistics.analyses.analysis import SiteData
    from swarmp2p.statistics.analyses.learner import StatisticsLearner
    from swarmp2p.statistics.analyses.site_table import read_site_table, split_site_table

    context = get_script_context()
    if context is None or not context.peer_settings:
        raise ConfigError(
            "Built-in analyses cannot be started directly with Python.",
            "To analyze only this site's table, run `swarmp2p simulate --members 1` in the project folder.",
        )
    files, path = AnalysisFiles.read(context.folder / TRAINING_SCRIPT_DIR), find_project_table(context.folder)
    own = read_table_settings(path, files.dictionary)
    if part := context.peer_settings.get("part"):
        files = files.with_version()
        if part["member"] is None:
            rows = read_site_table(path, files.dictionary, own)
        else:
            parts = split_site_table(path, files.dictionary, own, part["members"], part["partition"], part["seed"])
            rows, context.parts = [*parts.values()][part["member"]], len(parts)
        index, sites, name, secret = part["member"] or 0, context.parts or 1, f"site {(part['member'] or 0) + 1}", b""
        consents = True
    else:
        rows = read_site_table(path, files.dictionary, own)
        require_suitable_swarm_settings(context.terms)
        # A trial, which sends nothing, has no position among the sites.
        identity = context.peer_settings.get("site") or {"index": 0, "name": "", "secret": ""}
        index, name, secret = identity["index"], identity["name"], bytes.fromhex(identity["secret"])
        sites = len(context.terms.founders)
        require_allowed_by_site(files.settings, sites, own)
        consents = files.consent_code(sites, identity.get("study_sites", ())) in own.small_group_consents
    site = SiteData(rows, index, own.min_count, own.shares_site_statistics, context.terms.f, consents)
    learner = StatisticsLearner(files, site, sites=sites, name=name, secret=secret)
    dictionary = context.folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE
    loaded_data_dictionary_paths[dictionary.read_bytes()] = (
        dictionary  # As `read_table()` does, which `run_learner` checks.
    )
    run_learner(learner)
    if learner.finished:
        warnings = [*learner.describe_withheld(), *learner.suggest_models(), *describe_site_differences(learner)]
        Path(RESULTS_DIR, SITE_WARNINGS_FILE).write_text("".join(f"{line}\n" for line in warnings), encoding="utf-8")
        for warning in warnings:
            _log.warning("%s", warning)
