"""Reading a whole local record."""

from pathlib import Path
from types import SimpleNamespace

from swarmp2p.control.audit.record_file import iter_entries, read_salt
from swarmp2p.control.terms.manifest import Manifest


def read_record_file(path: Path, manifest: Manifest) -> SimpleNamespace:
    """Return the `salt` and the valid `entries`."""
    return SimpleNamespace(salt=read_salt(path, manifest), entries=[entry for _, entry in iter_entries(path, manifest)])
