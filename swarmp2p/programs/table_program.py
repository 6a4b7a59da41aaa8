"""The script and the swarm settings that identify the default model for tables (docs/guides/training/boosting.md)."""

import re
from collections.abc import Mapping
from typing import Any

from swarmp2p.common.rule_spelling import MASKED_SUMS_RULE

MASKED_SITE_COUNTS = range(3, 65)
"""The numbers of sites that can mask their sums together."""
UNMASKED_TABLE_HINT = 'To train a table without masks, set `merge.rule = "weighted_mean"` in draft.toml.'


def uses_default_model(files: Mapping[str, bytes]) -> bool:
    """Return whether a program names `BoostingLearner`."""
    return any(b"BoostingLearner" in code for name, code in files.items() if name.endswith(".py"))


def creates_default_model(files: Mapping[str, bytes]) -> bool:
    """Return whether a program calls, passes on or extends that learner, and does not merely mention it."""
    scripts = (code for name, code in files.items() if name.endswith(".py"))
    return any(re.search(rb"(?m)^(?! *from )[^#\n]*\bBoostingLearner *[(),]", code) for code in scripts)


def masked_fit_terms(sites: int) -> dict[str, dict[str, Any]]:
    """Return the sections of a draft that mask the sums and wait for all sites, or none if that number cannot mask."""
    if sites not in MASKED_SITE_COUNTS:
        return {}
    return {"merge": {"rule": MASKED_SUMS_RULE}, "rounds": {"min_updates": sites}}
