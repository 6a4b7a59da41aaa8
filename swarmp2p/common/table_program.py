"""The script and the swarm settings that identify the default model for tables (docs/guides/training/boosting.md)."""

import re
from collections.abc import Mapping

from swarmp2p.common.project_dir import TRAINING_SCRIPT_FILE

MASKED_SUMS_RULE = "weighted_mean;codec=masked;top=1;hides=sums"
MASKED_SITE_COUNTS = range(3, 65)
"""The numbers of sites that can mask their sums together."""
RELEASE_0_5_COMMENT = b"# Needs swarmp2p 0.5"
"""The promise in a script that members on that release can train it. They know only version 3 of the model."""
UNMASKED_TABLE_HINT = 'To train a table without masks, set `merge.rule = "weighted_mean"` in draft.toml.'


def uses_default_model(files: Mapping[str, bytes]) -> bool:
    """Return whether a program names `BoostingLearner`."""
    return any(b"BoostingLearner" in code for name, code in files.items() if name.endswith(".py"))


def trains_on_all_rows(files: Mapping[str, bytes]) -> bool:
    """Return whether a program passes `all_rows=True` to that learner. The learner itself enforces what follows."""
    scripts = (code for name, code in files.items() if name.endswith(".py"))
    return uses_default_model(files) and any(re.search(rb"(?m)^[^#\n]*\ball_rows *= *True", code) for code in scripts)


def has_fixed_fit(files: Mapping[str, bytes]) -> bool:
    """Return whether a program starts a fit with fixed sites and tables, whose questions come after the counting."""
    return trains_on_all_rows(files) and RELEASE_0_5_COMMENT not in files.get(TRAINING_SCRIPT_FILE, b"")
