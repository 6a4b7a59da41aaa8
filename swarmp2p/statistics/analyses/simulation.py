"""A simulation of built-in analyses on one project's table. It needs no sandbox, because the program has no code."""

from swarmp2p.common.file_names import PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION, statistics_merge_rule
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.sandbox.table_migration import migrate_tables
from swarmp2p.simulation import History, simulate
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.learner import StatisticsLearner
from swarmp2p.statistics.analyses.model_format import StatisticsModelFormat
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.program import read_table_settings
from swarmp2p.statistics.analyses.site_table import split_site_table


def create_simulated_sites(
    folder: ProjectDir, members: int | None, partition: str | None, seed: int
) -> dict[str, StatisticsLearner]:
    """Split a project's table, and return a learner for each part by its name.

    All parts use the table's `own.toml`, and consent to sending small groups.

    Args:
        folder: The project directory.
        members: The number of sites. The default is three, or one for each value with a `by_column` partition.
        partition: How to split the rows, as for `swarmp2p simulate --partition`.
        seed: The seed of the partition.

    Raises:
        ConfigError: If the program, the table or the partition is invalid, or a part has too few rows.
    """
    files = AnalysisFiles.read(folder / TRAINING_SCRIPT_DIR).with_version()
    path = find_project_table(folder)
    migrate_tables(folder, folder / PEER_HOME_DIR)
    own = read_table_settings(path, files.dictionary)
    is_named = (partition or "").startswith("by_column")
    members = members or (None if is_named else MIN_SITES_FOR_SECURE_AGGREGATION)
    parts = split_site_table(path, files.dictionary, own, members, partition, seed)
    StatisticsModelFormat(files, len(parts))  # A mistake in the plan is not the fault of one site.
    learners = {}
    for index, (value, rows) in enumerate(parts.items()):
        name = value if is_named else f"site {index + 1}"
        site = SiteData(rows, index, own.min_count, own.shares_site_statistics, sends_small_groups=True)
        try:
            learners[name] = StatisticsLearner(files, site, sites=len(parts), name=name)
        except ConfigError as error:
            raise ConfigError(f"The simulated site {name!r} refuses. {error.args[0]}", error.hint) from None
    return learners


def simulate_sites(learners: dict[str, StatisticsLearner], max_rounds: int) -> History:
    """Run the learners as a swarm would, until all analyses have ended or `max_rounds` is reached."""
    by_index = [*learners.values()]
    return simulate(
        lambda member: by_index[member],
        members=[*learners],
        rounds=max_rounds,
        sync_interval=1,
        rule=statistics_merge_rule(len(learners)),
        # Without any metric, the simulation would warn that the learners have no evaluation.
        evaluate=lambda learner: {"finished": float(learner.finished)},
    )
