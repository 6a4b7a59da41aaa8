"""How a node runs each kind of program.

Higher layers have their own part of each kind, also in a `program_kinds.py`. See docs/concepts/architecture.md.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.statistics_program import (
    ANALYSIS_FILE,
    OTHER_ANALYSES_HINT,
    holds_statistics,
    is_statistics_project,
    runs_statistics,
    statistics_merge_rule,
)
from swarmp2p.programs.table_program import creates_default_model, masked_fit_terms


class Script:
    """A training script, including one that runs a migrated app."""

    main_file = TRAINING_SCRIPT_FILE
    """The file in `program/` that its author edits."""
    prefers_shared_chain = True
    """Whether a study uses its sites' validators by default."""
    has_best_model = True
    """Whether the members choose one of the merged models as the best."""
    runs_once = False
    """Whether the final model is the end, so that no further round would change it."""
    has_exact_counts = False
    """Whether the model's file must not be published, so that it leaves the home only on request."""
    has_default_masks = True
    """Whether `default_masks` decides on secure aggregation. The other kinds have `manifest_defaults` for their sums."""
    change_hint = ""
    """How to run a changed program, if a vote cannot change it in the same swarm."""

    def manifest_defaults(self, sites: int, *, is_unmasked: bool = False) -> dict[str, dict[str, Any]]:
        """Return the defaults that depend on the number of sites and on whether the draft declines masks, by section."""
        return {}

    def default_min_sites(self, sites: int, majority: int) -> int:
        """Return the number of sites without which a study's run does not continue."""
        return majority

    def require_run_options(self, *, alone: bool = False, ranks: int | None = None, exports: bool = False) -> None:
        """Raise `ConfigError` for a command-line option that this kind cannot honor."""

    def rank_count(self, configured: int) -> int:
        """Return the number of processes that run the program, given the site's setting for all of its programs."""
        return configured

    def describe_dry_run(self, samples: str, metric: str, metrics: Mapping[str, float]) -> str:
        """Summarize a successful check on one batch. `metric` is the name of the swarm's main metric."""
        result = f"{metric} is {metrics[metric]:.3g}" if metrics else "the script reports no metric"
        return f"trained on one batch ({samples} local samples); {result}"


class TableModel(Script):
    """A script that trains the default model for tables."""

    has_default_masks = False

    def manifest_defaults(self, sites: int, *, is_unmasked: bool = False) -> dict[str, dict[str, Any]]:
        """Mask the sums if there are enough sites, and wait for all of them."""
        return {} if is_unmasked else masked_fit_terms(sites)

    def default_min_sites(self, sites: int, majority: int) -> int:
        """Require all sites, because the totals of two different sets of sites reveal one site."""
        return sites


class Statistics(Script):
    """A program that starts the built-in analyses. It may also contain code of its own."""

    main_file = ANALYSIS_FILE
    prefers_shared_chain = False  # Every round needs all sites anyway, and more sites would see their sample counts.
    has_best_model = False
    has_exact_counts = True
    has_default_masks = False
    runs_once = True
    change_hint = OTHER_ANALYSES_HINT  # The analyses determine the shapes of the swarm's model.

    def manifest_defaults(self, sites: int, *, is_unmasked: bool = False) -> dict[str, dict[str, Any]]:
        """Wait for all sites, and use secure aggregation if there are enough of them."""
        return {"merge": {"rule": statistics_merge_rule(sites)}, "rounds": {"min_updates": sites}}

    def default_min_sites(self, sites: int, majority: int) -> int:
        """Require all sites, because the totals of two different sets of sites reveal one site."""
        return sites

    def require_run_options(self, *, alone: bool = False, ranks: int | None = None, exports: bool = False) -> None:
        """Refuse a local baseline, several processes, and a copy of the totals."""
        if exports:
            raise ConfigError(
                "Built-in analyses do not support --export and --keep-best, because their totals have exact counts.",
                "Omit the option. Afterward, run `swarmp2p report`, or `swarmp2p export --exact` for a private copy.",
            )
        if alone:
            raise ConfigError(
                "Built-in analyses do not support --local-only.",
                "To analyze only this site's table, run `swarmp2p simulate --members 1`.",
            )
        if ranks not in (None, 1):
            raise ConfigError(
                "Built-in analyses do not support --ranks, because they run in one process.", "Omit --ranks."
            )

    def rank_count(self, configured: int) -> int:
        """Use one process, even at a site that trains with several."""
        return 1

    def describe_dry_run(self, samples: str, metric: str, metrics: Mapping[str, float]) -> str:
        """Mention neither a batch nor a metric."""
        return "computed the first round's sums from this site's table, and sent nothing"


def kind_of(files: Mapping[str, bytes]) -> Script:
    """Return the kind of the program with these files."""
    if runs_statistics(files):
        return Statistics()
    return TableModel() if creates_default_model(files) else Script()


def kind_of_model(tensor_names: Collection[str]) -> Script:
    """Return the kind of program that a model's file needs to be understood, wherever that file has been copied."""
    return Statistics() if holds_statistics(tensor_names) else Script()


def kind_in(folder: Path) -> Script:
    """Return the kind of the program in a project directory."""
    if is_statistics_project(folder):
        return Statistics()
    return kind_of(read_scripts(folder))


def read_scripts(folder: Path) -> dict[str, bytes]:
    """Return the Python files at the top of a project's `program/`, by name."""
    scripts = (folder / TRAINING_SCRIPT_DIR).glob("*.py")
    return {script.name: script.read_bytes() for script in scripts if script.is_file()}
