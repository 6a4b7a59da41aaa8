"""The peer's end of the channel to one run of a training script, made of two sockets and two directories.

Nothing that arrives through the channel is trusted.
"""

import errno
import math
import os
import shutil
import socket
import stat
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.files import open_atomic_write
from swarmp2p.common.locks import locked, open_locked
from swarmp2p.core.errors import ConfigError, LearnerFailed, SwarmError
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.ml.privacy.run_share import PrivacyDemand, PrivacyShareError, RunShare
from swarmp2p.ml.privacy.trial import Spending
from swarmp2p.sandbox import messages
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.sandbox.ipc import (
    EXPORTED_MODEL_FILE,
    SCRIPT_OUTPUT_TENSORS_FILE,
    SWARM_SETTINGS_FILE,
    ChannelClosedError,
    JsonLinesSocket,
)
from swarmp2p.sandbox.message_codec import decode_script_request, encode_message
from swarmp2p.sandbox.untrusted_output import UNTRUSTED_OUTPUT_HINT, sanitize_line

COPY_CHUNK_BYTES = 1 << 20
SOCKET_BUFFER_BYTES = 1 << 21
"""The send buffer to request for the script's socket, so that the script and the node rarely wait for each other."""
MAX_SCRIPT_ERROR_LENGTH = 2000
SUSPICIOUS_SCRIPT_STOPPED_HINT = (
    "The script was stopped, because scripts that use swarmp2p normally never do this. Review its code, and "
    "notify the other members."
)


@dataclass(frozen=True, slots=True)
class ScriptFailure:
    """The reason why a training script ended, with a hint and whether a restart may help."""

    problem: str
    hint: str
    retryable: bool = True
    report: str = ""
    """The script's own error text, which is shown only with a marker. `problem` and `hint` always come from the node."""
    interrupted: bool = False
    """Whether the script's cluster job was ended from outside, as at its time limit. This is not a crash."""


class ScratchDirectory:
    """A locked temporary directory inside a parent directory. Creating one removes those left by killed processes."""

    def __init__(self, parent: Path) -> None:
        parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        with ExitStack() as stack:
            stack.enter_context(locked(parent))
            for leftover in parent.iterdir():
                with suppress(OSError):
                    stack.callback(os.close, open_locked(leftover, wait=False, directory=True))
                    remove_tree(leftover)
            self.path = Path(tempfile.mkdtemp(dir=parent))
            self._lock: int | None = open_locked(self.path, directory=True)

    def close(self) -> None:
        """Remove the directory and release its lock."""
        if self._lock is not None:
            remove_tree(self.path)
            os.close(self._lock)
            self._lock = None


class PrivacyLedgerService:
    """A service in the peer that records a training script's differential privacy spending (the privacy ledger).

    The script cannot store the ledger itself, and is not trusted to choose which dataset's ledger is charged.

    Args:
        name: The member's name for its dataset. An empty string uses the name that the script gives.
        dry_run_dir: A directory for the ledger of a dry run, from which nothing leaves this machine. With `None`, the
            real ledger is charged.
        share: The part of the budget that the script may spend, if it runs for a study.
    """

    def __init__(self, name: str = "", dry_run_dir: Path | None = None, share: RunShare | None = None) -> None:
        self._name, self._dry_run_dir, self._share = name, dry_run_dir, share
        self.demand: PrivacyDemand | None = None
        """The private training that the script has announced, if any."""
        self._ledger: Ledger | None = None
        self._exit_stack = ExitStack()
        self.has_entries = False
        """Whether the script has recorded any spending."""

    def list_spending(self, name: str) -> tuple[Spending, ...]:
        """Return what the script has spent on the dataset that the site calls `name`, or else on the one it has named."""
        if self._ledger is None or self.demand is None:
            return ()
        budget = PrivacyBudget(name or self._name, self.demand.epsilon, self.demand.delta)
        return (Spending(budget, tuple(self._ledger.entries)),)

    def handle_request(self, request: messages.LedgerRequest) -> messages.NodeReply:
        """Handle a training script's request for its record of privacy budget spending (the ledger), and return the
        response.

        Requests come from the script's `PrivacyLedgerProxy`. An invalid one raises `ValueError`.

        Raises:
            SwarmError: If the request is refused.
        """
        if self._ledger is None:
            self._name = self._name or request.data
            self._ledger = Ledger(str(PrivacyBudget(self._name).data), self._dry_run_dir)
        ledger = self._ledger
        match request:
            case messages.OpenLedger(known=known):
                self._exit_stack.close()
                self._exit_stack.enter_context(ledger.open())
                return messages.LedgerEntries(ledger.entries[known:])
            case messages.WriteLedgerEntry(entry=entry) if ledger.is_open:
                _validate_ledger_entry(entry)
                if self._share is None:
                    ledger.write(entry)
                else:
                    self._share.charge(entry, ledger)
                self.has_entries = True
            case messages.RequestBudgetShare(demand=demand) if ledger.is_open:
                self.demand = PrivacyDemand(request.data, **demand._asdict())
                return messages.BudgetShare(None if self._share is None else self._share.plan(self.demand, ledger))
            case messages.CloseLedger():
                self._exit_stack.close()
            case messages.RecordExamples(hashes=hashes):
                bounded = frozenset(item[:64] for item in hashes[:1000])
                return messages.OverlappingDatasets(ledger.record_example_hashes(bounded))
            case messages.CountUpdates(swarm=swarm, member=member) if self._dry_run_dir is None or not swarm:
                return messages.UpdateCount(ledger.count_updates(swarm, member))
            case messages.CountUpdates():
                raise ConfigError(
                    "Cannot train in a real swarm during a test run, because test runs do not record their "
                    "privacy budget spending.",
                    "Start the training script with `swarmp2p run`.",
                )
            case _:
                raise ValueError(
                    "the training script sent an unknown or out-of-order request to read or record privacy budget spending"
                )
        return messages.Done()

    def close(self) -> None:
        """Close the record of privacy budget spending (the ledger) if the training script has left it open."""
        self._exit_stack.close()


def _validate_ledger_entry(entry: LedgerEntry) -> None:
    """Validate a record of privacy budget spending from the untrusted training script, because all swarms on
    this machine read these records.

    Raises:
        ValueError: If a field is invalid.
    """
    counts, names = (entry.steps, entry.round, entry.updates), (entry.swarm, entry.member)
    if not all(0 <= value < 2**63 for value in counts) or not math.isfinite(entry.noise):
        raise ValueError(
            "the record of privacy budget spending has an invalid step count, round number, update count or noise multiplier"
        )
    if not all(len(value) <= 42 for value in names):
        raise ValueError("the record of privacy budget spending has an invalid swarm or member address")


ModelExporter = Callable[[str, Path], object]
"""A function that writes the `"best"` or the `"head"` model to a file."""


def replace_with_link_or_copy(source: Path, path: Path, *, may_link: bool) -> None:
    """Give `path` the content of `source`, as a hard link if `may_link` is true and the file system allows it.

    An earlier file at `path` is never overwritten, because a script's arrays may be memory-mapped from it.
    """
    path.unlink(missing_ok=True)  # Renaming onto an existing file would make ext4 wait for the disk.
    if may_link:
        with suppress(OSError):
            os.link(source, path)
            return
    with source.open("rb") as original, open_atomic_write(path, flush=False) as copy:
        shutil.copyfileobj(original, copy, COPY_CHUNK_BYTES)


def exchange_directories(folder: Path) -> tuple[Path, Path]:
    """Return the directory that a script reads and the one that it writes, given the directory of its channel."""
    return folder / "read", folder / "written"


class TrainingScriptIpcChannel:
    """The peer's end of the sockets and directories that connect it to one run of a training script.

    It is created before the script starts. `script_sockets` holds the script's ends of the sockets.

    Args:
        folder: The directory to create for the exchanged files. It is removed on `close`.
        terms: The swarm's terms, in the format of `swarm.toml`.
        ledgers: The service that handles the script's privacy ledger requests.
        export: The function that writes a merged model when the script requests one.
    """

    is_local = True
    """Whether the script runs on this machine, so that its socket is fast and it sees files that are not flushed yet."""

    def __init__(self, folder: Path, terms: str, ledgers: PrivacyLedgerService, export: ModelExporter) -> None:
        self.folder, (self.input_dir, self.output_dir) = folder, exchange_directories(folder)
        self.input_dir.mkdir(parents=True)
        self.output_dir.mkdir()
        (self.input_dir / SWARM_SETTINGS_FILE).write_text(terms, encoding="utf-8")
        (peer_client, script_server), (peer_server, script_client) = socket.socketpair(), socket.socketpair()
        with suppress(OSError):  # macOS refuses a size above its limit, where Linux reduces it.
            script_server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES)
        self.script_sockets = script_server, script_client
        self.connection, self._server_connection = JsonLinesSocket(peer_client), JsonLinesSocket(peer_server)
        self.ledgers, self._export = ledgers, export
        self.failure: ScriptFailure | None = None
        """The failure that the script reported or that the peer detected, if any."""
        self._server_thread = threading.Thread(target=self._serve_requests, name="swarmp2p-program", daemon=True)
        self._server_thread.start()

    def _serve_requests(self) -> None:
        try:
            while True:
                request = decode_script_request(self._server_connection.receive())
                try:
                    answer = self._handle_request(request)
                except PrivacyShareError as error:  # End the run, even if the script would ignore a refusal.
                    self.failure = ScriptFailure(error.args[0], error.hint, False)
                    self.connection.hang_up()
                    return
                except SwarmError as error:
                    answer = messages.Refusal(error.args[0], error.hint)
                self._server_connection.send(encode_message(answer))
        except (ChannelClosedError, TimeoutError):
            pass
        except Exception as error:
            self.failure = ScriptFailure(
                "The training script sent an invalid request to the swarmp2p process.",
                SUSPICIOUS_SCRIPT_STOPPED_HINT,
                False,
                sanitize_line(error, 100),
            )
            self.connection.hang_up()
        finally:
            self._server_connection.hang_up()
            self.ledgers.close()

    def _handle_request(self, request: messages.ScriptRequest) -> messages.NodeReply:
        match request:
            case messages.ReportFailure(problem, hint, retryable):
                report = "\n".join(text[:MAX_SCRIPT_ERROR_LENGTH] for text in (problem, hint)).strip()
                self.failure = ScriptFailure("The training script failed.", UNTRUSTED_OUTPUT_HINT, retryable, report)
            case messages.ExportModel(which):
                self._export(which, self.input_dir / EXPORTED_MODEL_FILE)
            case _:
                return self.ledgers.handle_request(request)
        return messages.Done()

    def send_file(self, path: Path, name: str, *, is_immutable: bool = False) -> None:
        """Put a file into the script's input directory under `name`.

        A file that `is_immutable` is hard-linked instead of copied. The sandbox mounts the directory read-only, so the
        script can neither write to the file, nor change its permissions, nor link it into a writable directory.
        """
        replace_with_link_or_copy(path, self.input_dir / name, may_link=is_immutable and self.is_local)

    def copy_output(self, destination: Path, max_bytes: int) -> None:
        """Copy the script's output file to `destination`, so that nothing reads a file that the script controls.

        The errors are those of `open_output`.
        """
        with self.open_output(max_bytes) as (handle, size):
            destination.unlink(missing_ok=True)
            with open_atomic_write(destination, flush=False) as file:
                for offset in range(0, size, COPY_CHUNK_BYTES):
                    file.write(os.pread(handle, min(COPY_CHUNK_BYTES, size - offset), offset))

    @contextmanager
    def open_output(self, max_bytes: int) -> Iterator[tuple[int, int]]:
        """Yield the descriptor and the size of the script's output file, and delete the file afterward.

        The script can still change the file, so each byte must be read only once.

        Raises:
            LearnerFailed: If the output is not a regular file with a single link, or is larger than `max_bytes`.
        """
        try:
            handle = os.open(
                self.output_dir / SCRIPT_OUTPUT_TENSORS_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
            )
        except OSError as error:
            description = "a symbolic link" if error.errno == errno.ELOOP else "a missing or unreadable file"
            raise LearnerFailed(
                f"The training script returned {description} instead of its model weights file.",
                SUSPICIOUS_SCRIPT_STOPPED_HINT,
            ) from None
        try:
            status = os.fstat(handle)
            if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1:
                description = "a pipe" if stat.S_ISFIFO(status.st_mode) else "a special or hard-linked file"
                raise LearnerFailed(
                    f"The training script returned {description} instead of its model weights file.",
                    SUSPICIOUS_SCRIPT_STOPPED_HINT,
                )
            if status.st_size > max_bytes:
                raise LearnerFailed(
                    f"The training script's model is {status.st_size:,} bytes, which exceeds the limit of "
                    f"{max_bytes:,} bytes.",
                    "A swarm's model architecture is fixed by its initial model. To train a larger model, "
                    "create a new swarm.",
                )
            yield handle, status.st_size
        finally:
            os.close(handle)
            with suppress(OSError):
                (self.output_dir / SCRIPT_OUTPUT_TENSORS_FILE).unlink()

    def wait_until_launched(self) -> None:
        """Wait without a timeout until the script's process is about to start, or never will."""

    def before_request(self) -> None:
        """Prepare for the peer's next request to the training script. The user's changes to `results/` are copied into
        a sandboxed script's own copy of it here.
        """

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for the script to end, and return whether it has."""
        return True

    def diagnose_failure(self) -> ScriptFailure:
        """Return the reason why the training script no longer responds to the peer's requests."""
        return self.failure or ScriptFailure(
            "The training script exited before the swarm finished training.", "", False
        )

    def close(self) -> None:
        """Stop the script and all processes that it started. This is idempotent and thread-safe."""
        self.connection.close()
        self._server_connection.close()
        remove_tree(self.folder)
