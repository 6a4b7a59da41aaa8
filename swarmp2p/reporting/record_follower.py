"""The dashboard's use of the local record while the blockchain does not answer."""

import logging
from pathlib import Path

from swarmp2p.control.audit.record import Record, load_own_record, record_path
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import SwarmError

_log = logging.getLogger(__name__)


class RecordFollower:
    """A reader of a home's record that verifies the file again only after it has changed."""

    def __init__(self, home: Path, manifest: Manifest) -> None:
        self._path = record_path(home, manifest)
        self._manifest = manifest
        self._version: tuple[int, int] | None = None
        self._record: Record | None = None

    def read(self) -> Record | None:
        """Return the record, or None if it is missing or invalid. This call blocks."""
        try:
            file = self._path.stat()
            if self._version != (file.st_size, file.st_mtime_ns):
                self._version = file.st_size, file.st_mtime_ns
                self._record = None
                self._record = load_own_record(self._path, self._manifest)
        except (SwarmError, OSError) as error:
            _log.info("Could not read the local record: %s", error)
        return self._record
