"""Notices that a project's table has changed since training began, which can turn training rows into test rows."""

import hashlib
import logging
from contextlib import suppress
from pathlib import Path

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE
from swarmp2p.common.files import write_atomically
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.table_program import uses_default_model
from swarmp2p.sandbox.script_data import find_project_table

TABLE_DIGEST_FILE = "table.sha256"

_log = logging.getLogger(__name__)


def warn_if_table_changed(folder: ProjectDir, home: Path, program: TrainingScriptBundle, *, has_trained: bool) -> None:
    """Compare the table with the one that this site first trained on, or record it as that table."""
    if DATA_DICTIONARY_FILE not in program.files:
        return
    record = home / TABLE_DIGEST_FILE
    with suppress(ConfigError, OSError):  # The script reports a missing table, and may read several.
        path = find_project_table(folder)
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest().encode()
        if not has_trained or not record.exists():
            write_atomically(record, digest)
        elif record.read_bytes() != digest:
            _log.warning("%s has changed since this site began to train. %s", path, _describe_consequence(program))


def _describe_consequence(program: TrainingScriptBundle) -> str:
    if not any(b"split_patients(" in code for name, code in program.files.items() if name.endswith(".py")):
        return (
            "The script does not use `split_patients`, so rows that it has trained on may now be test rows, "
            "which makes the metrics too good. Restore the earlier table, or create a new project for this one."
        )
    if uses_default_model(program.files):
        return "This fit does not learn from the changes, but its test results now come from the changed table."
    return (
        "Added, removed and reordered rows leave the other patients' split as it was. Without a patient "
        "identifier, an edited row counts as a new patient, and can move from training to test."
    )
