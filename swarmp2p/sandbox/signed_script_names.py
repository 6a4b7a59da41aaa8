"""The names by which the signed scripts of stored projects and studies import from `swarmp2p`.

Such a script is part of its swarm's terms, so nobody can correct its imports. It must still train and predict.
"""

from typing import Any

import swarmp2p

_CURRENT_NAMES = {
    "Budget": "PrivacyBudget",
    "CaseScores": "SampleScores",
    "Cases": "ClassificationResults",
    "keep_state": "register_checkpoint",
    "params": "run_config",
    "part": "partition_indices",
    "table": "read_table",
    "take_part": "run_learner",
}


def provide_signed_script_names() -> None:
    """Let the script that this process runs use those names."""
    import_export = vars(swarmp2p)["__getattr__"]

    def import_by_any_name(name: str) -> Any:
        return import_export(_CURRENT_NAMES.get(name, name))

    vars(swarmp2p)["__getattr__"] = import_by_any_name
