"""The version of the default model for tables that a project trains. See `swarmp2p.ml.boosting.model` for the versions."""

from pathlib import Path

from swarmp2p.common.project_dir import TRAINING_SCRIPT_FILE
from swarmp2p.common.table_program import RELEASE_0_5_COMMENT, uses_default_model
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.boosting.model import VERSION, has_earlier_format
from swarmp2p.ml.merge.tensors import read_schema


def find_fit_version(program: TrainingScriptBundle, terms: Manifest, initial_model: Path | None = None) -> int:
    """Return the version, or 0 for another model. Versions 1 and 2 are not told apart.

    A new fit uses all rows, whatever the script's age. Only its initial model shows that a founded swarm does not.
    """
    if not uses_default_model(program.files):
        return 0
    stored = initial_model if terms.founded else None
    if stored is not None and stored.is_file() and has_earlier_format(read_schema(stored).by_name()):
        return 2
    return 3 if RELEASE_0_5_COMMENT in program.files.get(TRAINING_SCRIPT_FILE, b"") else VERSION
