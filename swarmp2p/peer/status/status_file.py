"""The file in a peer's home from which other programs read its status, regardless of how the peer was started."""

import contextlib
import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, TypeAlias

from swarmp2p.common.files import write_atomically
from swarmp2p.common.liveness import RUNNING_LOCK_FILE, running_since
from swarmp2p.core.errors import ConfigError, QuotaExceeded
from swarmp2p.core.types import Address

STATUS_FILE = "status.json"
STATUS_REFRESH_REQUEST_FILE = "status.asked"
"""The name of an empty file that each reader touches to request status updates."""
STATUS_REQUEST_TTL = 30.0
"""Seconds for which the status file is kept up to date after it was last read."""
STATUS_POLL_INTERVAL = 1.0
"""Seconds between checks for a changed status."""
STATUS_FILE_HEARTBEAT_INTERVAL = 5.0
"""Seconds after which an unchanged status file is rewritten. A file three times this old indicates a dead peer."""

STATUS_RESPONSE_TIMEOUT = 3.0
"""Seconds within which a running peer responds to a status request."""

NodeState: TypeAlias = Literal["running", "inactive", "unresponsive", "stopped"]
"""The state of a home's node. An inactive one has a process whose peer has not started yet, or has ended."""


def is_status_requested(home: Path) -> bool:
    """Return whether a program has read the status file recently."""
    try:
        return time.time() - (home / STATUS_REFRESH_REQUEST_FILE).stat().st_mtime < STATUS_REQUEST_TTL
    except OSError:
        return False


def write_status_file(home: Path, document: dict[str, Any], running: bool) -> None:
    """Replace the status file. Nothing depends on it, so a full disk is tolerated."""
    data = json.dumps(document | {"running": running, "time": time.time()}).encode()
    with contextlib.suppress(OSError, QuotaExceeded):
        write_atomically(home / STATUS_FILE, data, flush=False)


def read_status(home: Path, contract: Address) -> dict[str, Any] | None:
    """Return the status that the peer with the data directory `home` last wrote for the swarm `contract`, or None if
    there is none.

    Reading also asks the peer to keep its status file up to date. The first read can return an old status, such as that
    at the end of the last run, and a read one second later returns the current one.
    """
    with contextlib.suppress(OSError):
        if home.is_dir():
            (home / STATUS_REFRESH_REQUEST_FILE).touch()
    try:
        document = json.loads((home / STATUS_FILE).read_bytes())
        if document["contract"] != f"0x{contract.hex()}":
            return None
        ended = not document["running"]
        is_recent = time.time() - document["time"] < 3 * STATUS_FILE_HEARTBEAT_INTERVAL
        return {**document, "running": not ended and is_recent and not _has_exited(home), "ended": ended}
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _has_exited(home: Path) -> bool:
    """Return whether the home's lock shows that its peer is gone. A killed peer leaves a recent status behind."""
    try:
        return (home / RUNNING_LOCK_FILE).exists() and running_since(home) is None
    except (OSError, ConfigError):  # Another user may read the status, but cannot probe the lock.
        return False


def read_node_state(home: Path, status: Mapping[str, Any] | None) -> NodeState:
    """Return the state of a home's node, given the result of `read_status`."""
    if status is not None and status["running"]:
        return "running"
    try:
        started = running_since(home)
    except (OSError, ConfigError):
        started = None
    if started is None:
        return "stopped"
    return "inactive" if status is None or status["ended"] or status["time"] < started else "unresponsive"


def read_last_phase(home: Path) -> str | None:
    """Return the phase that a home's peer last wrote, without asking for an update."""
    try:
        return str(json.loads((home / STATUS_FILE).read_bytes())["phase"])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def wait_for_fresh_status(home: Path, contract: Address) -> dict[str, Any] | None:
    """Return the status like `read_status`, but give a running peer a moment to bring it up to date."""
    # A peer rewrites an unchanged status only now and then, and does not update one that nobody has asked for.
    max_age = STATUS_FILE_HEARTBEAT_INTERVAL + STATUS_POLL_INTERVAL if is_status_requested(home) else 0.0
    fresh_from = time.time() - max_age
    document = read_status(home, contract)
    deadline = time.monotonic() + STATUS_RESPONSE_TIMEOUT
    while document is not None and not document["ended"] and document["time"] < fresh_from:
        if time.monotonic() >= deadline or _has_exited(home):
            break
        time.sleep(STATUS_POLL_INTERVAL / 10)
        document = read_status(home, contract)
    return document


def read_connection_paths(status: Mapping[str, Any]) -> dict[str, str]:
    """Return "direct" or "relayed" for the address of each member to which a running peer is connected."""
    if not status.get("running") or "relayed_members" not in status:
        return {}
    known = [member for member in status["connected"] if member not in status.get("unknown_paths", ())]
    return {member: "relayed" if member in status["relayed_members"] else "direct" for member in known}
