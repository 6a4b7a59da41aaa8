"""Output formats of `swarmp2p run`: plain lines, JSON lines, or a live status line at the bottom of a terminal."""

import contextlib
import json
import logging
import os
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TextIO, cast

import trio

from swarmp2p.common.durations import format_duration
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.terminal import escape_control_characters, print_lines
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import Phase
from swarmp2p.peer import Status
from swarmp2p.peer.status.status_text import ACTION_DESCRIPTIONS

if TYPE_CHECKING:
    from swarmp2p.core.training_summary import TrainingSummary
    from swarmp2p.peer import Round, SwarmPeer

SECONDS_BEFORE_SHOWING_ELAPSED_TIME = 3.0
"""Seconds after which the status line shows how long the current activity has taken."""
SECONDS_BEFORE_SHOWING_ERROR = 10.0
"""Seconds after which the status line shows the error that delays the current activity."""
STATUS_LINE_SEPARATOR = " · "

STATUS_LINE_ACTIONS_BY_PRIORITY = (
    "SendReady", "Apply", "FetchFile", "SendUpdate", "Merge", "FetchSlice", "BuildRoot", "SendFinalize",
)  # fmt: skip
"""The peer actions that the status line can show, in order of priority. The first one in progress is shown."""


class PeerActivityTracker:
    """A tracker that describes what a peer is doing and for how long.

    Args:
        address: The peer's own address.
        names: The members' names by lowercase address.
    """

    def __init__(self, address: str, names: Mapping[str, str]) -> None:
        self._address = address
        self._names = names
        self._last_activity: object = None
        self._started_at = 0.0

    def describe(self, status: Status, now: float) -> str:
        """Describe the peer's current activity for the status line. `now` is a time in seconds from any fixed origin."""
        activity, text = self._current_activity(status)
        if (status.round, activity) != self._last_activity:
            self._last_activity, self._started_at = (status.round, activity), now
        elapsed = now - self._started_at
        if elapsed < SECONDS_BEFORE_SHOWING_ELAPSED_TIME or (activity == "train" and status.trained):
            return text
        if activity == "wait":
            text = text.replace("waiting", f"waiting {format_duration(elapsed)}", 1)
        else:
            text += f" for {format_duration(elapsed)}"
        error = (
            status.last_error.partition(". ")[0]
            if status.last_error and elapsed >= SECONDS_BEFORE_SHOWING_ERROR
            else ""
        )
        return f"{text} ({abbreviate_addresses(error, self._names)})" if error else text

    def _current_activity(self, status: Status) -> tuple[str, str]:
        """Return what the peer is doing now, such as training, as a key that identifies the activity and a text for the
        status line.
        """
        if status.phase == "stopped":
            return "stopped", "serving the final model to other members"
        if "Train" in status.actions:
            done = f"{min(status.trained, status.interval)}/" if status.trained else ""
            return "train", f"training {done}{status.interval} batches"
        for action in STATUS_LINE_ACTIONS_BY_PRIORITY:
            if action in status.actions:
                return ACTION_DESCRIPTIONS[action], ACTION_DESCRIPTIONS[action]
        if status.last_error and status.waits_for == (self._address,):
            return "wait", "waiting to retry"
        return "wait", f"waiting for {abbreviate_addresses(status.wait_reason or 'the next step', self._names)}"


def format_connectivity_problem(status: Status, names: Mapping[str, str]) -> str:
    """Return the reason why the peer reaches no other member, or an empty string if there is no such problem.

    The advice on how to fix it goes to the log instead.
    """
    return abbreviate_addresses("".join(status.diagnosis[:1]).removesuffix("."), names)


def format_round_progress(summary: "TrainingSummary") -> str:
    """Format the training's current round and its limit."""
    limit = "" if summary.max_rounds == UNLIMITED_ROUNDS else f"/{summary.max_rounds}"
    if summary.view.phase is Phase.STOPPED:
        return f"{summary.rounds}{limit} merged"
    return f"round {summary.current_round}{limit}"


def format_traffic(status: Status) -> str:
    """Format the numbers of content bytes that the peer has received, sent and relayed."""
    relayed = f", relayed {format_bytes(status.relayed)}" if status.relayed else ""
    return f"received {format_bytes(status.received)}, sent {format_bytes(status.sent)}{relayed}"


def join_status_parts_that_fit(parts: Sequence[str], width: int) -> str:
    """Join as many of the non-empty `parts` as fit into `width` columns, dropping from the end but keeping the first."""
    kept = [part for part in parts if part]
    while len(kept) > 1 and len(STATUS_LINE_SEPARATOR.join(kept)) > width:
        kept.pop()
    return STATUS_LINE_SEPARATOR.join(kept)


def abbreviate_addresses(text: str, names: Mapping[str, str]) -> str:
    """Replace each address in `text` with the member's name, or with an abbreviation if it has no name.

    `names` maps lowercase addresses to names.
    """

    def label(match: re.Match[str]) -> str:
        address = match[0].lower()
        return names.get(address, f"{address[:6]}…{address[-4:]}")

    return re.sub(r"\b0x[0-9a-fA-F]{40}\b", label, text)


def replace_unprintable_characters(name: str) -> str:
    """Replace the unprintable characters in a name from another party, so that it cannot control the terminal."""
    return "".join(character if character.isprintable() else "?" for character in name)


def format_bytes(count: float) -> str:
    """Format a number of bytes with a decimal unit, such as `1.5 MB`."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:,.0f} TB"


MAX_QUEUED_TERMINAL_WRITES = 10_000
"""The number of writes that may be queued for the terminal before a learner's thread has to wait."""
OUTPUT_QUEUE_FULL_TIMEOUT = 1.0
"""Seconds for which a learner's print blocks on a full output queue.

After that, the terminal counts as stalled and the oldest queued writes are dropped.
"""

_CURSOR_DOWN, _CURSOR_UP, _SAVE_CURSOR, _RESTORE_CURSOR = "\x1bD", "\x1bM", "\x1b7", "\x1b8"
_ANSI_MOVE_TO_NEXT_ROW = "\x1b[B\r"
_ANSI_CLEAR_TO_SCREEN_END = "\x1b[J"
"""The escape sequence that erases from the cursor to the end of the screen.

It removes the whole status line even if a narrowed window has wrapped it onto two rows.
"""
_ANSI_DISABLE_LINE_WRAP, _ANSI_ENABLE_LINE_WRAP = "\x1b[?7l", "\x1b[?7h"


class StatusLine:
    """A context manager that keeps a status line up to date at the bottom of a terminal.

    While it is active, `sys.stdout`, `sys.stderr` and the log write above the line if they go to a terminal.

    The cursor rests where other output continues, so the line survives a window resize and a learner's progress bars
    keep their own row. A background thread does all the writing, because a terminal that is paused (Ctrl-S) or whose
    connection hangs must not block the peer.
    """

    def __init__(self, terminal: TextIO) -> None:
        self._terminal = terminal
        self._streams = sys.stdout, sys.stderr
        self._handlers: list[logging.StreamHandler[Any]] = []
        self._changed = threading.Condition()
        self._queue: deque[tuple[TextIO, str]] = deque()
        self._text = self._dequeued_text = self._drawn_text = ""
        self._is_mid_line = False
        """Whether other output has started a line without ending it."""
        self._is_open = self._is_stalled = False
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._run_writer, name="swarmp2p-terminal", daemon=True)

    def __enter__(self) -> Self:
        proxies = (
            cast("TextIO", _AboveStatusLineStream(self, stream)) if stream.isatty() else stream
            for stream in self._streams
        )
        stdout, stderr = proxies
        for handler in logging.root.handlers:
            if isinstance(handler, logging.StreamHandler) and handler.stream is self._streams[1]:
                handler.setStream(stderr)
                self._handlers.append(handler)
        sys.stdout, sys.stderr = stdout, stderr
        self._is_open = True
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._is_open = False
            self._changed.notify_all()
        try:
            self._thread.join()
        finally:
            sys.stdout, sys.stderr = self._streams
            for handler in self._handlers:
                handler.setStream(sys.stderr)

    @property
    def width(self) -> int:
        """The number of columns available to the status line."""
        try:
            columns = os.get_terminal_size(self._terminal.fileno()).columns
        except (OSError, ValueError):
            columns = 0
        return (columns or 80) - 1

    def set_text(self, text: str) -> None:
        """Set the text of the status line. Text that is too long for the terminal is cut off."""
        with self._changed:
            self._text = text
            self._changed.notify_all()

    def write(self, stream: TextIO, text: str) -> None:
        """Write `text` to `stream` above the status line."""
        if os.getpid() != self._pid:  # A forked worker process has no writer thread.
            stream.write(text)
            return
        with self._changed:
            if (
                len(self._queue) >= MAX_QUEUED_TERMINAL_WRITES
                and threading.current_thread() is not threading.main_thread()
            ):
                self._is_stalled = self._is_stalled or not self._changed.wait_for(
                    lambda: not self._queue, OUTPUT_QUEUE_FULL_TIMEOUT
                )
                if self._is_stalled:
                    self._queue.popleft()
            if self._is_open:
                self._queue.append((stream, text))
                self._changed.notify_all()
                return
        stream.write(text)

    def _run_writer(self) -> None:
        is_running = True
        while is_running:
            with self._changed:
                self._changed.wait_for(lambda: self._queue or self._text != self._dequeued_text or not self._is_open)
                is_running, self._dequeued_text = self._is_open, self._text
                texts = [*self._queue]
                self._queue.clear()
                self._is_stalled = False
                self._changed.notify_all()
            self._draw(texts, self._dequeued_text if is_running else "")

    def _draw(self, texts: Iterable[tuple[TextIO, str]], line: str) -> None:
        if not self._is_foreground():  # The cursor belongs to the shell's prompt or to another program.
            self._drawn_text = line = ""
        if self._drawn_text:
            self._write_safely(
                self._terminal,
                f"{_SAVE_CURSOR}{_ANSI_MOVE_TO_NEXT_ROW}{_ANSI_CLEAR_TO_SCREEN_END}{_RESTORE_CURSOR}"
                if self._is_mid_line
                else f"\r{_ANSI_CLEAR_TO_SCREEN_END}",
            )
        for stream, text in texts:
            self._write_safely(stream, text)
            self._is_mid_line = not text.endswith("\n")
        if (
            line and self._is_mid_line
        ):  # Draw below the unfinished line. At the bottom of the screen, that needs a new row.
            self._write_safely(
                self._terminal,
                f"{_CURSOR_DOWN}{_CURSOR_UP}{_SAVE_CURSOR}{_ANSI_MOVE_TO_NEXT_ROW}{_ANSI_DISABLE_LINE_WRAP} "
                f"{line}{_ANSI_ENABLE_LINE_WRAP}{_RESTORE_CURSOR}",
            )
        elif line:
            self._write_safely(self._terminal, f"{_ANSI_DISABLE_LINE_WRAP} {line}\r{_ANSI_ENABLE_LINE_WRAP}")
        self._drawn_text = line

    def _is_foreground(self) -> bool:
        """Return whether this process is the terminal's foreground job."""
        try:
            return os.tcgetpgrp(self._terminal.fileno()) == os.getpgrp()
        except (OSError, ValueError):  # The process is not under a shell's job control.
            return True

    @staticmethod
    def _write_safely(stream: TextIO, text: str) -> None:
        encoding = stream.encoding or "ascii"
        with contextlib.suppress(OSError, ValueError):  # The peer continues if the terminal is gone.
            stream.write(text.encode(encoding, "replace").decode(encoding))
            stream.flush()


class _AboveStatusLineStream:
    """A proxy for an output stream that redirects writes to above the status line."""

    def __init__(self, line: StatusLine, stream: TextIO) -> None:
        self._line, self._stream = line, stream

    def write(self, text: str) -> int:
        if text:
            self._line.write(self._stream, text)
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


STATUS_REFRESH_INTERVAL = 0.5
"""Seconds between updates of the status line from the peer's status."""
WAITING_FOR_MEMBERS_LOGGER_NAME = "swarmp2p.peer.status.status_text"
"""The name of the logger that reports which members a round waits for. The status line already shows this."""
SWARM_STOP_REASON_MESSAGES = {
    "target": "the swarm has stopped: it reached its target metric",
    "patience": "the swarm has stopped early: the model is no longer improving",
    "max_rounds": "the swarm has completed all its rounds",
    "vote": "the members have voted to stop the swarm",
    "abandoned": "the swarm has stopped: it was abandoned, because too few members were active",
}
"""The message for each reason why a swarm stops, keyed by the reason's lowercase name in `core.types`."""
_FIELDS_WITHOUT_HASHES = {"merged": "merged,", "address": "", "head": "", "best": "", "model": ""}
ANSI_DIM, ANSI_YELLOW, ANSI_GREEN = "2", "33", "32"


class PlainTextRunOutput:
    """The plain output format of `swarmp2p run`, and the base class of the other formats.

    It prints one line per event, with the event's kind followed by names and values.
    """

    mark_metric_names: Callable[[Mapping[str, Any], str], dict[str, Any]] | None = None
    """For a project's training script, a function that marks the metric names that it chose, given the main metric."""
    shows_hashes = True
    """Whether text output has CIDs and this member's address. A project's members work with files and names instead."""
    fit_stage: str | None = None
    """The stage of the last merged model, if the swarm fits the default model for tables."""
    has_trained_model = True
    """Whether metrics mean anything. A table's model predicts the same for everybody during its first stages."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def emit(self, kind: str, **data: Any) -> None:
        """Output a machine-readable event of the given kind with its fields."""
        if not data.pop("is_best_judged", True):
            del data["best"]
        if "training_round" in data:  # Only JSON also has the contract's number.
            data["number" if kind == "round" else "round"] = data.pop("training_round")
        replaced = {} if self.shows_hashes else _FIELDS_WITHOUT_HASHES
        fields = filter(
            None, (replaced.get(name, f"{name} {value}") for name, value in data.items() if value is not None)
        )
        print_lines(escape_control_characters(" ".join([kind, *fields])))

    def print_message(self, text: str) -> None:
        """Output a message that is meant for people."""
        print_lines(escape_control_characters(text))

    def on_script_output(self, line: str) -> None:
        """Output a line that the member's training script has printed."""
        print_lines(line, file=sys.stderr)

    def on_merged(self, round_: "Round", **extra_fields: Any) -> None:
        """Report that the peer has loaded the merged model of a round."""
        model, included = str(round_.merged), round_.included
        if round_.total_rounds not in (0, round_.number):  # After `start_from`, masks or a failed round.
            extra_fields["training_round"] = round_.total_rounds
        metric = round_.metric
        if self.fit_stage is not None:
            extra_fields["stage"] = self.fit_stage
            metric = metric if self.has_trained_model or isinstance(self, JsonRunOutput) else None
        self.emit("round", number=round_.number, merged=model, included=included, metric=metric, **extra_fields)

    def attach(self, peer: "SwarmPeer") -> None:
        """Connect this output to a peer that has just been opened."""

    async def follow_peer(self) -> None:
        """Report the peer's activity between merges until cancelled or the peer ends. The plain format reports nothing."""


class JsonRunOutput(PlainTextRunOutput):
    """The `--json` output format, which prints one JSON object per event."""

    def emit(self, kind: str, **data: Any) -> None:
        print_lines(json.dumps({"kind": kind, **data}))

    def print_message(self, text: str) -> None:
        self.emit("told", text=text)


class JsonEventLogOutput(JsonRunOutput):
    """The `--log json` output format, which prints every peer event as JSON with a timestamp.

    It also formats the log on standard error as JSON.
    """

    def __init__(self) -> None:
        for handler in logging.root.handlers:
            handler.setFormatter(_JsonFormatter())

    def __exit__(self, *exc_info: object) -> None:
        _, error, _ = exc_info
        if isinstance(error, SwarmError):
            self.emit("failed", error=type(error).__name__, message=str(error))

    def emit(self, kind: str, **data: Any) -> None:
        super().emit(kind, **{"time": time.time(), **data})

    def on_script_output(self, line: str) -> None:
        self.emit("printed", line=line)

    def on_merged(self, round_: "Round", **extra_fields: Any) -> None:
        metrics = dict(round_.metrics)
        super().on_merged(round_, metrics=metrics, seconds=round_.seconds, training=round_.training, **extra_fields)

    def attach(self, peer: "SwarmPeer") -> None:
        self._events = peer.events()

    async def follow_peer(self) -> None:
        async for event in self._events:
            self.emit(event.kind, time=event.time, round=event.round, **event.data)


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        fields = {"level": record.levelname.lower(), "logger": record.name, "message": record.getMessage()}
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return json.dumps({"kind": "log", "time": record.created, **fields})


class LiveTerminalOutput(PlainTextRunOutput):
    """The terminal output format, with a live status line and permanent messages above it.

    The members' names are read from the names file next to the manifest.
    """

    def __init__(self, manifest: Path, *, use_color: bool) -> None:
        self._names = {f"0x{address.hex()}": name for address, name in read_names(names_file(manifest)).items()}
        self._line = StatusLine(sys.stdout)
        self._manifest = manifest
        self._style = _TerminalFormatter(use_color, self._names)
        self._best_label = "best"
        self._best_metric: float | None = None
        self._last_round_summary = ""

    def __enter__(self) -> Self:
        self._style.__enter__()
        self._line.__enter__()
        self._line.set_text("joining the swarm")
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._line.__exit__(*exc_info)
        self._style.__exit__(*exc_info)

    def attach(self, peer: "SwarmPeer") -> None:
        from swarmp2p.control.terms.manifest_file import load_manifest

        self._peer, self._terms = peer, load_manifest(self._manifest)

    async def follow_peer(self) -> None:
        activity = PeerActivityTracker(self._peer.address, self._names)
        while True:
            status = self._peer.status()
            doing = activity.describe(status, trio.current_time())
            parts = (
                format_connectivity_problem(status, self._names),
                format_round_progress(self._peer.context.summarize()) if self.fit_stage is None else self.fit_stage,
                doing,
                format_traffic(status),
                self._last_round_summary,
            )
            self._line.set_text(join_status_parts_that_fit(parts, self._line.width))
            await trio.sleep(STATUS_REFRESH_INTERVAL)

    def emit(self, kind: str, **data: Any) -> None:
        match kind:
            case "started":
                name = replace_unprintable_characters(self._terms.name)
                own_name = abbreviate_addresses(data["address"], self._names)
                text = f"{name}: running as {own_name}. Press Ctrl-C to stop, and run the same command to resume."
            case "stopped":
                self._best_label = "best" if data.get("is_best_judged", True) else "latest"
                text = (
                    SWARM_STOP_REASON_MESSAGES[data["reason"]]
                    + f"\n{self._best_label} model {data['best']}" * self.shows_hashes
                )
            case "best":  # The message for each round already mentions a new best model.
                return
            case "dashboard":
                text = f"Dashboard: {data['url']}"
            case "exported":
                text = f"wrote the {self._best_label} model to {data['path']}"
            case _:
                text = " ".join([kind, *(f"{name} {value}" for name, value in data.items())])
        self._print(text)

    def print_message(self, text: str) -> None:
        self._print(escape_control_characters(text))

    def _print(self, text: str) -> None:
        for line in text.splitlines():
            print_lines(self._style.with_timestamp(time.time(), line), flush=False)

    def on_merged(self, round_: "Round", **extra_fields: Any) -> None:
        metric_spec = self._terms.metric
        metrics = {metric_spec.name: round_.metric, **round_.metrics} if self.has_trained_model else {}
        if self.mark_metric_names is not None:
            metrics = self.mark_metric_names(metrics, metric_spec.name)
        summary = ", ".join(
            f"{replace_unprintable_characters(name)} {value:.4g}"
            for name, value in metrics.items()
            if value is not None
        )
        updates = f"{round_.included} update{'s' * (round_.included != 1)}"
        self._last_round_summary = f"{summary} from {updates}" if summary else ""
        if self.fit_stage is not None:  # Such a model chooses its best round itself.
            summary = ", ".join(filter(None, [self.fit_stage, summary]))
        elif self._update_best_metric(round_.metric, max if metric_spec.maximize else min):
            summary = self._style.colorize(ANSI_GREEN, f"{summary}, the best so far")
        number = round_.total_rounds or round_.number  # A nested swarm knows only the outer contract's rounds.
        self._print(f"round {number} merged {updates}{summary and f': {summary}'}")

    def _update_best_metric(self, metric: float | None, choose: Callable[[float, float], float]) -> bool:
        """Record `metric`, and return whether it improves on an earlier best. `choose` is `min` or `max`."""
        previous_best = self._best_metric
        if metric is None:
            return False
        self._best_metric = metric if previous_best is None else choose(previous_best, metric)
        return previous_best not in (None, self._best_metric)


class _TerminalFormatter(logging.Formatter):
    """A formatter that adds timestamps and colors to the messages printed above the terminal's status line.

    As a context manager, it also formats the log, except for handlers that do not write to a terminal.
    """

    def __init__(self, use_color: bool, names: Mapping[str, str]) -> None:
        super().__init__()
        self._names = names
        self._use_color = use_color
        self._original_formatters = [
            (handler, handler.formatter) for handler in logging.root.handlers if _writes_to_terminal(handler)
        ]

    def __enter__(self) -> None:
        for handler, _ in self._original_formatters:
            handler.setFormatter(self)
            handler.addFilter(self._should_show)

    def __exit__(self, *_: object) -> None:
        for handler, formatter in self._original_formatters:
            handler.setFormatter(formatter)
            handler.removeFilter(self._should_show)

    @staticmethod
    def _should_show(record: logging.LogRecord) -> bool:
        return record.name != WAITING_FOR_MEMBERS_LOGGER_NAME

    def colorize(self, color: str, text: str) -> str:
        return f"\x1b[{color}m{text}\x1b[0m" if self._use_color else text

    def with_timestamp(self, timestamp: float, text: str) -> str:
        """Prefix `text` with the local time of day of a Unix timestamp."""
        return f"{self.colorize(ANSI_DIM, time.strftime('%H:%M:%S', time.localtime(timestamp)))}  {text}"

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """Format a log record with its time, its colored level, and members' names in place of addresses."""
        level = record.levelname.lower()
        return self.with_timestamp(
            record.created, f"{self.colorize(ANSI_YELLOW, level)}: {abbreviate_addresses(record.message, self._names)}"
        )


def _writes_to_terminal(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.StreamHandler) and handler.stream.isatty()


def create_run_output(log: str | None, *, as_json: bool, manifest: Path) -> PlainTextRunOutput:
    """Create the progress output of `swarmp2p run`, in the format that the `--log` and `--json` options select.

    Args:
        log: The value of `--log`. None selects the live status line on a terminal and plain text elsewhere.
        as_json: The value of `--json`.
        manifest: The path of the manifest, from which the live format reads the swarm's settings and locates the
            members' names.

    Raises:
        ConfigError: If both options are given, or `--log live` is used without a terminal.
    """
    if as_json and log is not None:
        raise ConfigError(
            "--json and --log cannot be used together.", "Use either --json or the more detailed --log json."
        )
    is_terminal = sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb"
    if log == "live" and not is_terminal:
        raise ConfigError("--log live requires a terminal.", "Omit the option to print plain text lines.")
    if log == "json":
        return JsonEventLogOutput()
    if as_json:
        return JsonRunOutput()
    if log == "live" or (is_terminal and log is None):
        return LiveTerminalOutput(manifest, use_color=not os.environ.get("NO_COLOR"))
    return PlainTextRunOutput()
