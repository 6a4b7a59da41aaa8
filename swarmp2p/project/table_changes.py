"""Notices that a project's table has changed since training began, which can turn training rows into test rows."""

import hashlib
import logging
from contextlib import suppress
from pathlib import Path

from swarmp2p.common.files import write_atomically
from swarmp2p.common.project_dir import DATA_DICTIONARY_FILE, INITIAL_MODEL_FILE, ProjectDir
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.project.fit_version import find_fit_version
from swarmp2p.sandbox.script_data import find_project_table

TABLE_DIGEST_FILE = "table.sha256"

_log = logging.getLogger(__name__)


def warn_if_table_changed(
    folder: ProjectDir, home: Path, program: TrainingScriptBundle, terms: Manifest, *, has_trained: bool
) -> None:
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
            is_fixed_fit = find_fit_version(program, terms, folder / INITIAL_MODEL_FILE) >= 4
            consequence = _describe_consequence(program, is_fixed_fit=is_fixed_fit)
            _log.warning("%s has changed since this site began to train. %s", path, consequence)


def _describe_consequence(program: TrainingScriptBundle, *, is_fixed_fit: bool) -> str:
    if not any(b"split_patients(" in code for name, code in program.files.items() if name.endswith(".py")):
        return (
            "The script does not use `split_patients`, so rows that it has trained on may now be test rows, "
            "which makes the metrics too good. Restore the earlier table, or create a new project for this one."
        )
    if is_fixed_fit:
        return "This fit does not learn from the changes, but its test results now come from the changed table."
    return (
        "Added, removed and reordered rows leave the other patients' split as it was. Without a patient "
        "identifier, an edited row counts as a new patient, and can move from training to test."
    )
