"""A node's recent events, kept in its home for a support bundle. They hold only words from an allow-list."""

import json
import time
from collections.abc import AsyncIterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from swarmp2p.common.files import write_atomically
from swarmp2p.common.locks import locked
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import ConfigError, QuotaExceeded
from swarmp2p.peer.status.known_messages import classify_error, find_known_phrases, is_allowed

if TYPE_CHECKING:
    from swarmp2p.peer.events import Event

EVENT_LOG_FILE, EVENT_LOG_VERSION = "events.jsonl", 1
MAX_EVENT_LOG_BYTES, RECENT_EVENTS = 64_000, 40
_DESCRIPTIONS = {
    "started": "the command started",
    "ended": "the command ended",
    "interrupted": "the command was interrupted",
    "failed": "the command failed",
    "joining": "waiting to join",
    "train": "started training",
    "submitted": "submitted an update",
    "applied": "loaded the merged model",
    "trouble": "a step failed",
    "chain_unreachable": "lost the blockchain",
    "contradiction": "a member signed contradictory messages",
}


def record_event(home: Path, kind: str, round_: int = 0, details: Sequence[str] = ()) -> None:
    """Append an event, unless the home is missing or cannot be written."""
    path = home / EVENT_LOG_FILE
    event = {"version": EVENT_LOG_VERSION, "time": int(time.time()), "kind": kind, "round": round_, "details": details}
    with suppress(OSError, ConfigError, QuotaExceeded):
        path.touch(0o600)
        with locked(home):
            with path.open("a", encoding="utf-8") as file:
                file.write(json.dumps(event) + "\n")
            if path.stat().st_size > MAX_EVENT_LOG_BYTES:
                write_atomically(path, b"".join(_recent_lines(path)), flush=False)


@contextmanager
def record_command(home: Path) -> Iterator[None]:
    """Record when the block starts, and how it ends."""
    record_event(home, "started")
    try:
        with unwrapped():
            yield
    except KeyboardInterrupt:
        record_event(home, "interrupted")
        raise
    except Exception as error:
        record_event(home, "failed", details=classify_error(error))
        raise
    record_event(home, "ended")


async def record_peer_events(home: Path, events: AsyncIterable["Event"]) -> None:
    """Record a peer's progress and failures. A retried failure is recorded once, so that it displaces nothing."""
    previous = None
    async for event in events:
        if event.kind in _DESCRIPTIONS:
            entry = event.kind, event.round, find_known_phrases(event.data.get("error", ""))
            if entry != previous:
                await trio.to_thread.run_sync(record_event, home, *entry)
            previous = entry


def describe_recent_events(home: Path) -> Iterator[str]:
    """Yield a line for each recent event. Entries that are damaged or come from a later release are skipped."""
    path = home / EVENT_LOG_FILE
    for line in _recent_lines(path) if path.exists() else ():
        with suppress(ValueError, KeyError, TypeError, OverflowError):
            if (event := json.loads(line))["version"] == EVENT_LOG_VERSION:
                round_ = f"round {event['round']:d}: " if event["round"] else ""
                texts = [_DESCRIPTIONS[event["kind"]], *filter(is_allowed, event["details"])]
                yield f"{format_utc(event['time'])}  {round_}{'; '.join(texts)}"


def format_utc(seconds: float) -> str:
    """Format a Unix time so that two sites' events can be compared."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))


def _recent_lines(path: Path) -> list[bytes]:
    return path.read_bytes().splitlines(keepends=True)[-RECENT_EVENTS:]
