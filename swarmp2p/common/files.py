"""File utilities: atomic writes, tolerant reading of hand-edited text, and a base class for SQLite storage.

Neither a crash nor a full disk leaves an atomic write half-finished.
"""

import contextlib
import ctypes
import errno
import json
import mmap
import os
import re
import shutil
import sqlite3
import sys
import threading
import unicodedata
import uuid
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, Any

from swarmp2p.common.locks import lock_descriptor
from swarmp2p.core.errors import ConfigError, QuotaExceeded, SwarmError
from swarmp2p.core.file_detection import detect_file_kind, detect_unexpected_file_type
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.core.untrusted_toml import MAX_TOML_LENGTH, TomlLimitError, parse_untrusted_toml

_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_OVERWRITE_PROTECTED_FILE_KINDS = {"a secret key", "a keystore", "a swarm.toml"}
_MAX_KEY_OR_MANIFEST_BYTES = 1 << 16
"""The maximum size of a key, keystore or manifest file."""
_HARD_LINK_UNAVAILABLE_ERRNOS = {errno.EPERM, errno.ENOTSUP, errno.EMLINK, errno.ENOSYS}
"""The error codes of a file system that does not support hard links or has reached their limit."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_MSYNC_SYNCHRONOUS_FLAG = 4 if sys.platform == "linux" else 16


def expand_user(path: str | Path) -> Path:
    """Expand `~` in a path.

    Raises:
        ConfigError: The user has no home directory, as in containers that run under an unknown user ID.
    """
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise ConfigError(
            f"Cannot expand `~` in {path}: the user's home directory is unknown.",
            "Use an absolute path (to set the directory for the peer's key and state, use --home or SWARMP2P_HOME).",
        ) from None


def anchor_path[ValueT](value: ValueT) -> ValueT | Path:
    """Make a relative path absolute, so that it survives `os.chdir`. Call this where a user passes a path that is kept.

    Any other value, including a path that starts with `~`, is returned unchanged for its user to expand or refuse.
    """
    text = value.__fspath__() if isinstance(value, os.PathLike) else value
    if isinstance(text, str) and text and not text.startswith(("/", "~")):
        return Path(text).absolute()
    return value


def require_safe_output_path(path: Path) -> Path:
    """Check that a file can safely be written at `path`, and return the path with `~` expanded.

    Raises:
        ConfigError: The path is a directory, its parent is missing or read-only, or it holds a key or a manifest.
    """
    expanded_path = expand_user(path)
    folder = expanded_path.parent
    if os.path.isdir(expanded_path):  # Unlike the methods of `Path`, the `os.path` functions never raise.
        raise ConfigError(f"Cannot write to {path}: it is a directory.", "Specify a file path.")
    if not os.path.isdir(folder):
        raise ConfigError(
            f"Cannot write to {path}: the directory {folder} does not exist.",
            "Create the directory, or choose another path.",
        )
    if not os.path.exists(expanded_path) and not os.access(folder, os.W_OK | os.X_OK):
        raise ConfigError(
            f"Cannot write to {path}: the directory {folder} is read-only.", "Choose a path in a writable directory."
        )
    if (kind := _detect_irreplaceable_file_kind(expanded_path)) is not None:
        raise ConfigError(
            f"Refusing to overwrite {path}, because it is {kind}.", "Choose another file name; nothing was changed."
        )
    return expanded_path


def _detect_irreplaceable_file_kind(path: Path) -> str | None:
    """Return a label such as "a secret key" if the file at `path` is irreplaceable and must not be overwritten, or else
    None.
    """
    if not os.path.isfile(path) or path.stat().st_size > _MAX_KEY_OR_MANIFEST_BYTES or not os.access(path, os.R_OK):
        return None
    kind = detect_file_kind(path.read_bytes())
    return kind if kind in _OVERWRITE_PROTECTED_FILE_KINDS else None


@contextmanager
def translate_disk_full_errors(folder: Path) -> Iterator[None]:
    """Convert disk-full errors in the `with` block to a `QuotaExceeded` that names `folder`. Other errors propagate."""
    try:
        yield
    except OSError as error:
        if error.errno not in _DISK_FULL_ERRNOS:
            raise
        raise QuotaExceeded(
            f"The disk that holds {folder} is full: {error.strerror}.",
            "Free up disk space, or move the peer's home directory to a larger disk.",
        ) from error


def fsync_directory(folder: Path) -> None:
    """Flush a directory's entries to disk. A rename is durable only after this."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def pwrite_all(handle: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of `data` to a file descriptor at `offset`, repeating `os.pwrite` as needed."""
    view = memoryview(data)
    while view:
        written = os.pwrite(handle, view, offset)
        view = view[written:]
        offset += written


def pread_all(handle: int, length: int, offset: int) -> bytes:
    """Read `length` bytes from a file descriptor at `offset`, or fewer at the end of the file."""
    data = os.pread(handle, length, offset)
    if len(data) == length or not data:
        return data
    pieces = [data]
    received = len(data)
    while received < length and (piece := os.pread(handle, length - received, offset + received)):
        pieces.append(piece)
        received += len(piece)
    return b"".join(pieces)


@contextmanager
def open_atomic_write(
    path: Path, *, flush: bool = True, mode: int = 0o600, temporary: Path | None = None
) -> Iterator[IO[bytes]]:
    """Open a temporary file that replaces `path` when the `with` block ends, and is deleted if the block fails.

    Args:
        path: The final name of the file.
        flush: Whether to wait for the disk. Otherwise, a power failure soon afterward may leave an empty or damaged
            file.
        mode: The file's permissions, subject to the umask.
        temporary: The file's name while it is written, unless another writer is using that name. With a fixed name,
            leftovers of a killed process are overwritten.

    Raises:
        QuotaExceeded: The disk is full. Any other `OSError` propagates.
    """
    with translate_disk_full_errors(path.parent):
        with _open_temporary_file(path, temporary, mode) as file:  # Its lock must last until it has been renamed.
            try:
                yield file
                file.flush()
                if flush:
                    os.fsync(file.fileno())
                else:
                    # NFS reports failed writes when any descriptor is closed. Closing a duplicate keeps the lock.
                    os.close(os.dup(file.fileno()))
                os.replace(file.name, path)
            except BaseException:
                Path(file.name).unlink(missing_ok=True)
                raise
        if flush:
            fsync_directory(path.parent)


def _open_temporary_file(path: Path, preferred: Path | None, mode: int) -> IO[bytes]:
    """Open an empty file that no other writer uses: `preferred` if it can be locked, or else a new one beside `path`."""

    def open_untruncated(name: str, flags: int) -> int:
        return os.open(name, flags & ~os.O_TRUNC, mode)

    if preferred is not None:
        file = open(preferred, "wb", opener=open_untruncated)  # noqa: SIM115
        with contextlib.suppress(OSError):
            try:
                lock_descriptor(file.fileno(), preferred, wait=False)
            except ConfigError:  # The file system has no locks, so nobody uses this name.
                preferred.unlink()
            status = os.fstat(file.fileno())
            if os.path.samestat(status, preferred.stat()):  # Its previous writer may just have renamed it.
                if status.st_size:
                    file.truncate()
                return file
        file.close()
    return open(path.with_name(f".{path.name}.{uuid.uuid4().hex}.part"), "xb", opener=open_untruncated)


def write_atomically(path: Path, data: bytes, *, flush: bool = True) -> None:
    """Write a small file atomically. See `open_atomic_write` for `flush` and for errors."""
    with open_atomic_write(path, flush=flush, temporary=path.with_name(path.name + ".tmp")) as file:
        if not flush:
            _preallocate(file.fileno(), len(data))
        pwrite_all(file.fileno(), data, 0)


def _preallocate(handle: int, size: int) -> None:
    """Preallocate `size` bytes of disk space for a file.

    Without this, ext4 writes a file out immediately when it replaces another, and blocks while the disk is busy.
    """
    with contextlib.suppress(AttributeError, OSError):  # Not every operating system or file system supports this call.
        os.posix_fallocate(handle, 0, size)


def copy_and_fsync(source: Path, destination: Path) -> None:
    """Copy a file's content and flush it to disk. The destination is removed if that fails.

    Raises:
        QuotaExceeded: The disk is full.
        OSError: The copy failed for another reason.
    """
    with translate_disk_full_errors(destination.parent):
        try:
            shutil.copyfile(source, destination)
            fsync_file(destination)
        except BaseException:
            destination.unlink(missing_ok=True)
            raise


def link_or_copy(source: Path, path: Path, *, flush: bool = False) -> None:
    """Create `path` as a hard link to `source`, or else as an atomic copy, which `flush` writes to disk."""
    try:
        os.link(source, path)
    except OSError:  # The file system has no hard links, or the source is on another one.
        temporary = path.with_name(".copy.part")
        with source.open("rb") as original, open_atomic_write(path, flush=flush, temporary=temporary) as copy:
            shutil.copyfileobj(original, copy)


def link_or_move(source: Path, path: Path, temporary: Path) -> None:
    """Hard-link `source` as `path`, replacing any existing file. Without hard links, flush and move it instead.

    `temporary` is an intermediate name on the same disk. A full disk raises `QuotaExceeded`.
    """
    with translate_disk_full_errors(path.parent):
        try:
            os.link(source, temporary)
        except OSError as error:
            if error.errno not in _HARD_LINK_UNAVAILABLE_ERRNOS:
                raise
            fsync_file(source)
            os.replace(source, path)
        else:
            os.replace(temporary, path)


def rename_no_replace(source: Path, path: Path) -> None:
    """Rename a file without ever replacing another one.

    Raises:
        FileExistsError: `path` already exists. Any other `OSError` also propagates.
    """
    try:
        os.link(source, path)
    except OSError as error:
        if error.errno not in _HARD_LINK_UNAVAILABLE_ERRNOS:
            raise
        # Reserve the name, so that no other process can take it.
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        os.replace(source, path)
    else:
        source.unlink()


def write_new_private_file(path: Path, text: str) -> None:
    """Create a file atomically and durably, with mode 0600. Raise `FileExistsError` if there is one."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        rename_no_replace(temporary, path)
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def move_file(source: Path, path: Path, temporary: Path) -> None:
    """Move a file, replacing any existing one. Across disks, it is copied, flushed and then removed.

    `temporary` is an intermediate name on the same disk as `path`.

    Raises:
        QuotaExceeded: The disk is full.
        OSError: The move failed for another reason.
    """
    try:
        os.replace(source, path)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        copy_and_fsync(source, temporary)
        os.replace(temporary, path)
        source.unlink()


def replace_nonatomic(source: Path, path: Path) -> None:
    """Delete `path` and then rename `source` to it, so that for a moment no file has that name.

    An atomic replacement would make the file system write the file out immediately and wait for the disk.
    """
    path.unlink(missing_ok=True)
    source.replace(path)


def is_sparse_file_hole(handle: int, start: int, length: int) -> bool:
    """Return whether a byte range of a sparse file has never been written."""
    try:
        return os.lseek(handle, start, os.SEEK_DATA) >= start + length
    except OSError:  # ENXIO means that there is no data between `start` and the end of the file.
        return True


def sync_file_range(handle: int, start: int, length: int) -> None:
    """Flush only one byte range of a file to disk, through a memory map, since the system call takes a memory address.

    The file must be open for reading and writing, and `start` must be a multiple of `mmap.ALLOCATIONGRANULARITY`.
    """
    if length:
        with mmap.mmap(handle, length, offset=start) as mapping:
            # `mmap.flush` would hold the GIL, which would make all threads wait for the disk.
            address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapping)))
            if _LIBC.msync(address, ctypes.c_size_t(length), _MSYNC_SYNCHRONOUS_FLAG):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def fsync_file(path: Path) -> None:
    """Flush a file's content to disk."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


_FILE_PREFIX_BYTES = 1 << 20
"""How much of a file is read to tell its type. A user might pass a model, which could fill the memory."""
_MAX_TEXT_FILE_BYTES = 64 << 20
"""The size limit for text files. The data dictionary of a wide table can have several MiB."""


def read_file_prefix(path: Path) -> bytes:
    """Read at most the first MiB of a file, which is enough to detect its type. `OSError` propagates."""
    with path.open("rb") as file:
        return file.read(_FILE_PREFIX_BYTES)


def read_text(path: Path) -> str:
    """Read a whole text file in UTF-8, and normalize its line endings.

    Raises:
        UnicodeError: The file has another encoding, or is no text.
        OSError: The file cannot be read, or is larger than 64 MiB.
    """
    with path.open(encoding="utf-8-sig") as file:
        pieces = iter(partial(file.read, _FILE_PREFIX_BYTES), "")  # One large read would allocate the whole limit.
        text = "".join(islice(pieces, _MAX_TEXT_FILE_BYTES // _FILE_PREFIX_BYTES + 1))
    if len(text) > _MAX_TEXT_FILE_BYTES:
        raise OSError(
            errno.EFBIG, f"it exceeds the limit of {_MAX_TEXT_FILE_BYTES >> 20} MiB for text files", str(path)
        )
    return text


def write_text(
    path: Path,
    text: str | Iterator[str],
    hint: str = "Choose another path.",
    error_class: type[SwarmError] = ConfigError,
) -> None:
    """Write a UTF-8 text file. If the file is new, a failure leaves no file behind.

    An `OSError` is converted to `error_class`, with `hint` as its hint.
    """
    is_new = not os.path.lexists(path)
    try:
        if isinstance(text, str):
            path.write_text(text, encoding="utf-8")
        else:
            with path.open("w", encoding="utf-8") as file:
                file.writelines(text)
    except BaseException as error:
        if is_new:
            path.unlink(missing_ok=True)
        if isinstance(error, OSError):
            raise error_class(f"Cannot write to {path}: {error.strerror}.", hint) from None
        raise


def parse_toml(
    text: str, name: str, default_hint: str = "Fix the syntax error in that line.", *, max_length: int = MAX_TOML_LENGTH
) -> dict[str, Any]:
    """Parse TOML with `parse_untrusted_toml`, but raise a `ConfigError` with the file `name` and the offending line."""
    try:
        return parse_untrusted_toml(text, max_length)
    except TomlLimitError as error:
        raise ConfigError(f"{name} is not valid TOML: {error}.", "Correct or shorten the file.") from None
    except ValueError as error:
        cause, hint = _explain_toml_error(text, str(error)) or ("", default_hint)
        raise ConfigError(f"{name} is not valid TOML: {error}.{cause}", hint) from None


def _explain_toml_error(text: str, message: str) -> tuple[str, str] | None:
    """Return the cause and a hint for a TOML syntax error that is hard to spot in the line that the parser reports, or
    None.
    """
    position = re.search(r"at line (\d+), column (\d+)\)$", message)
    lines = text.replace("\r\n", "\n").split("\n")
    # Without a position the parser reached the end of the text, usually in search of a closing quote.
    line = lines[int(position[1]) - 1] if position else text
    column = int(position[2]) - 1 if position else len(line)
    if message.startswith(("Unescaped '\\'", "Invalid hex value")):
        hint = "Use forward slashes in paths, or put the string in single quotes."
        return " In double quotes, a backslash starts an escape sequence.", hint
    if re.search(r"=\s*[+-]?\d+$", line[:column]) and re.match(r",\d", line[column:]):
        return (
            " A number in that line contains a comma.",
            "Write the number with a decimal point and without a thousands separator.",
        )
    suspects = line[column : column + 1]
    if not suspects:  # The line ended inside a string, perhaps because the closing quote is a typographic one.
        suspects = "".join(char for char in line if unicodedata.category(char) in ("Pi", "Pf"))[-1:]
    if not suspects or (suspects.isascii() and suspects.isprintable()) or suspects == "\t":
        return None
    category = unicodedata.category(suspects)
    if category in ("Pi", "Pf") or "QUOTATION" in unicodedata.name(suspects, ""):
        hint = 'Replace typographic quotes with straight ones (").'
    elif category.startswith("Z"):
        hint = (
            "Replace the character with an ordinary space. Such characters often come from text copied from an "
            "email or a web page."
        )
    elif category.startswith("C"):
        hint = "The character is invisible. Delete it, or type the line again."
    elif category.startswith("L"):
        hint = "Put keys and strings that contain non-ASCII letters in double quotes."
    else:
        hint = "Replace the character with its plain ASCII equivalent, such as - for a dash."
    return (
        f" The line contains U+{ord(suspects):04X} ({unicodedata.name(suspects, 'control character').lower()}).",
        hint,
    )


def read_toml(
    path: Path, expected_kind: str, missing_hint: str, syntax_hint: str = "Fix the syntax error in that line."
) -> dict[str, Any]:
    """Read and parse a TOML file.

    Args:
        path: The file.
        expected_kind: The kind of file that is expected, as `swarmp2p.core.file_detection` names it.
        missing_hint: The hint to give if the file is unreadable or of another kind.
        syntax_hint: The hint to give for a syntax error.

    Raises:
        ConfigError: The file is unreadable or is not valid TOML.
    """
    try:
        return parse_toml(read_text(path), str(path), syntax_hint)
    except OSError as error:
        raise ConfigError(f"Cannot read {path}: {error.strerror}.", missing_hint) from None
    except (ConfigError, UnicodeError) as error:
        if kind := detect_unexpected_file_type(read_file_prefix(path), expected_kind):
            raise ConfigError(f"{path} is {kind}, not {expected_kind}.", missing_hint) from None
        if isinstance(error, ConfigError):
            raise
        raise ConfigError(
            f"{path} is not a UTF-8 text file.", "Open the file in an editor and save it with UTF-8 encoding."
        ) from None


def describe_json_error(error: ValueError | RecursionError) -> str:
    """Explain in a short phrase why a text is not JSON, given the parser's error."""
    if not isinstance(error, json.JSONDecodeError):
        return "the file is not valid JSON"
    return f"line {error.lineno} is not valid JSON" if error.doc.strip() else "the file is empty"


def read_json(path: Path, expected_kind: str, error_class: type[SwarmError], hint: str) -> dict[str, Any]:
    """Read the JSON object in a versioned file that members exchange.

    Args:
        path: The file.
        expected_kind: The kind of file that is expected, as `swarmp2p.core.file_detection` names it.
        error_class: The error to raise if the file is unreadable, invalid or of another kind.
        hint: The hint to give if the file is damaged.
    """
    try:
        data = read_file_prefix(path)
    except OSError as error:
        raise error_class(f"Cannot read {path}: {error.strerror}.", "Check the file path.") from None
    if kind := detect_unexpected_file_type(data, expected_kind):
        raise error_class(f"{path} is {kind}, not {expected_kind}.", "Check that you passed the right file.")
    try:
        document = parse_untrusted_json(data)
    except (ValueError, RecursionError) as error:
        raise error_class(f"{path} is not {expected_kind}: {describe_json_error(error)}.", hint) from None
    if not isinstance(document, dict) or document.get("version") != 1:
        raise error_class(
            f"{path} is not {expected_kind}: its `version` field is missing or not supported by this release.", hint
        )
    return document


_SQLITE_DISK_FULL_CODES = {sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE}
"""SQLite's error codes for a full disk. The second occurs when the index of the write-ahead log cannot grow."""

_PAGE_CACHE_KIB = 256
"""The size of SQLite's page cache. The default of 2 MB would slowly fill with rows that are not read again."""
_WAL_CHECKPOINT_PAGES = 250
"""The number of 4 kB pages after which SQLite checkpoints its write-ahead log.

With the default of 1,000, even a small database would have a 4 MB log beside it.
"""


class SqliteStoreBase:
    """The base class for data that is stored in a SQLite file. Methods block, and any thread may call them.

    Args:
        path: The database file, or ":memory:".
        schema: The SQL script that creates the tables.
        description: The file's name in error messages, such as "journal".
        hint: The hint to give if the file cannot be used.

    Raises:
        ConfigError: The file cannot be used.
        QuotaExceeded: The disk is full.
    """

    def __init__(self, path: Path | str, schema: str, description: str, hint: str) -> None:
        self._mutex = threading.Lock()
        self._path = path
        try:
            if str(path) != ":memory:":  # SQLite gives its auxiliary files the permissions of this one.
                os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
                with contextlib.suppress(PermissionError):  # The file may belong to another user.
                    os.chmod(path, 0o600)
            self._db = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
            weakref.finalize(self, self._db.close).atexit = False  # At exit, other threads may still use it.
            self._db.execute("PRAGMA journal_mode = WAL")
            self._db.execute(f"PRAGMA wal_autocheckpoint = {_WAL_CHECKPOINT_PAGES}")
            self._db.execute(f"PRAGMA cache_size = -{_PAGE_CACHE_KIB}")
            self._db.executescript(schema)
        except (sqlite3.DatabaseError, OSError) as error:
            if quota_error := sqlite_disk_full_to_quota_error(path, error):
                raise quota_error from error
            raise ConfigError(f"Cannot open the {description} {path}: {error}.", hint) from None

    def close(self) -> None:
        """Close the database connection."""
        with self._mutex:
            self._db.close()

    @contextmanager
    def _transaction(self, *, flush: bool = False) -> Iterator[sqlite3.Connection]:
        """Run the `with` block in a transaction that is committed at its end, or rolled back on an error.

        With `flush`, this and all earlier transactions are on disk afterward. A full disk raises `QuotaExceeded`.
        """
        with self._mutex:
            try:
                self._db.execute("PRAGMA synchronous = FULL" if flush else "PRAGMA synchronous = NORMAL")
                self._db.execute("BEGIN IMMEDIATE")
                yield self._db
                self._db.execute("COMMIT")
            except BaseException as error:
                if self._db.in_transaction:  # SQLite rolls back by itself when the disk is full.
                    self._db.execute("ROLLBACK")
                if quota_error := sqlite_disk_full_to_quota_error(self._path, error):
                    raise quota_error from error
                raise


def sqlite_disk_full_to_quota_error(path: Path | str, error: BaseException) -> QuotaExceeded | None:
    """Return a `QuotaExceeded` for a SQLite error that was caused by a full disk, or None for any other error."""
    if getattr(error, "sqlite_errorcode", 0) not in _SQLITE_DISK_FULL_CODES:
        return None
    return QuotaExceeded(
        f"The disk that holds {path} is full: {error}.",
        "Free up disk space, or move the peer's home directory to a larger disk.",
    )


def write_file_readable_by_others(path: Path, text: str | bytes | Iterator[str]) -> None:
    """Write a file atomically, and make it readable by others as far as the umask allows."""
    with open_atomic_write(path, mode=0o666, temporary=path.with_name(f".{path.name}.part")) as file:
        for piece in [text] if isinstance(text, str | bytes) else text:
            file.write(piece.encode() if isinstance(piece, str) else piece)


_OS_GENERATED_FILE_PATTERN = re.compile(
    r".*[:\uf03a](Zone\.Identifier|com\.dropbox\.\w+|SmartScreen|sec\.endpointdlp)|(eh)?thumbs(_vista)?\.db(:.*)?|desktop\.ini"
    r"|~\$.*|\$RECYCLE\.BIN|System Volume Information|__MACOSX|Icon\r|lost\+found|@eaDir",
    re.IGNORECASE,
)


def is_os_generated_file(name: str) -> bool:
    """Return whether an operating system or an office program creates a file of this name by itself, as with `Thumbs.db`."""
    return _OS_GENERATED_FILE_PATTERN.fullmatch(name) is not None
