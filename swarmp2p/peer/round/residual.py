"""The part of a member's update that compression has dropped, which is kept for its next update."""

import uuid
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from swarmp2p.common.damaged_files import set_aside, spare_copy_of, verify_or_restore
from swarmp2p.common.files import replace_nonatomic
from swarmp2p.common.state_files import read_replaceable_state, save_command_state
from swarmp2p.core.errors import QuotaExceeded
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import hash_file

COMPRESSION_RESIDUAL_FILE = "residual.safetensors"
COMPRESSION_RESIDUAL_BACKUP_FILE = "residual-before.safetensors"
"""The file that keeps the residual from before an update trained from a model that was not yet the head."""
RESIDUAL_DIGEST_FILE = "residual.json"
"""The file with the digest of the last residual, by which the next start notices damage."""


class CompressionResidualStore:
    """The files in a peer's data directory that carry the compression error (the residual) of one model update over to
    the next, for error feedback. All methods block.
    """

    def __init__(self, home: Path) -> None:
        self._file, self._backup = home / COMPRESSION_RESIDUAL_FILE, home / COMPRESSION_RESIDUAL_BACKUP_FILE
        self._digest_file = home / RESIDUAL_DIGEST_FILE
        self._speculative_base: Digest | None = None
        """The model from which the last update was trained, while it is unknown whether that model becomes the head."""
        for stale in home.glob(f"{self._file.stem}*.new"):  # These files were left behind by a killed process.
            stale.unlink(missing_ok=True)

    def set_aside_if_damaged(self) -> None:
        """Check the residual of an earlier run. Its damage would otherwise enter the next update."""
        digest = read_replaceable_state(self._digest_file).get("digest")
        if digest is None or not self._file.exists():
            return
        if not verify_or_restore(self._file, lambda path: hash_file(path).digest.hex() == digest):
            set_aside(self._file, "The next update lacks the part that compression left out of the last one.")

    def new_path(self) -> Path:
        """Return a unique path for the next compression error (residual) file, on the same disk as the current one."""
        return self._file.with_suffix(f".{uuid.uuid4().hex}.new")

    @property
    def path(self) -> Path:
        """The path of the file with the last update's compression error (the residual), which may not exist."""
        return self._file

    @property
    def is_speculative(self) -> bool:
        """Whether the stored compression error (the residual) comes from an update that was trained from a merged model
        before the contract accepted that model.
        """
        return self._speculative_base is not None

    def resolved_path(self, heads: Collection[Digest]) -> Path:
        """Return the path of the residual that `resolve_speculation` would keep, which may not exist."""
        return self._backup if self.is_speculative and self._speculative_base not in heads else self._file

    def resolve_speculation(self, heads: Collection[Digest]) -> None:
        """Restore the previous compression error (residual) from its backup, if the last update was trained from a
        model that is not among the accepted global models (`heads`). Call this before the next compression.
        """
        if self.resolved_path(heads) == self._backup:
            self._file.unlink(missing_ok=True)
            if self._backup.exists():
                self._backup.replace(self._file)
        self._speculative_base = None

    def check_out(self, next_residual: Path, speculative_base: Digest | None) -> Path | None:
        """Return the path of the compression error (the residual) to add to the next update, or None if there is none.

        The file is moved to `next_residual`, where the new residual overwrites it. If the update was trained from a
        model that the contract has not accepted yet (`speculative_base`), the file stays in place, because it may be
        needed again.
        """
        if not self._file.exists():
            return None
        if speculative_base is not None:
            return self._file
        self._file.replace(next_residual)
        return next_residual

    def commit(self, next_residual: Path, speculative_base: Digest | None) -> None:
        """Make the file `next_residual` the stored compression error, after the update that produced it has been
        recorded.

        `speculative_base` is the model from which that update was trained, if the contract has not yet accepted it as
        the global model.
        """
        self._digest_file.unlink(missing_ok=True)
        spare_copy_of(self._file).unlink(missing_ok=True)
        self._backup.unlink(missing_ok=True)
        if speculative_base is not None and self._file.exists():
            self._file.replace(self._backup)
        replace_nonatomic(next_residual, self._file)
        self._speculative_base = speculative_base
        with suppress(QuotaExceeded):
            save_command_state(self._digest_file, {"digest": hash_file(self._file).digest.hex()}, flush=False)

    def discard(self) -> None:
        self._digest_file.unlink(missing_ok=True)
        spare_copy_of(self._file).unlink(missing_ok=True)
        self._file.unlink(missing_ok=True)
        self._backup.unlink(missing_ok=True)
