"""`swarmp2p run` on a light device, and `swarmp2p export` for a reader.

`main` is the whole command line of the small distribution. The full one parses the same options, and then calls the same
two functions.
"""

import argparse
import filecmp
import json
import logging
import os
import random
import shutil
import signal
import sqlite3
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

from swarmp2p.common.durations import format_duration
from swarmp2p.common.file_names import DEFAULT_PEER_HOME_DIR, DEVICE_DATABASE_FILE, DEVICE_MODEL_FILE, HOME_ENV_VAR
from swarmp2p.common.terminal import escape_control_characters, print_lines
from swarmp2p.common.ticket_format import read_ticket_file
from swarmp2p.common.user_code import load_learner, print_user_traceback
from swarmp2p.core.errors import ConfigError, HomeLocked, InvalidUpdate, PeerUnreachable, SwarmError, hide_secrets
from swarmp2p.core.version import VERSION
from swarmp2p.device.checking_in import CheckIn, check_in
from swarmp2p.device.home import read_device_ticket
from swarmp2p.device.protocol import MIN_ROWS

FIRST_RETRY_DELAY, MAX_RETRY_DELAY = 2.0, 900.0
TEMPORARY_FAILURE = 75
"""The exit code after which the same command may succeed later."""
DEFAULT_EXPORT_FILE = Path("model.safetensors")
_TEMPORARY_ERRORS = (PeerUnreachable, HomeLocked, InvalidUpdate, OSError, sqlite3.OperationalError)
_rng = random.SystemRandom()
"""The source of jitter. The global generator belongs to the learner, and may have the same seed on all devices."""


def run_device(
    learner_name: str,
    ticket_file: Path | None,
    home: Path,
    *,
    once: bool = False,
    keep_model: Path | None = None,
    export: Path | None = None,
) -> int:
    """Check in at the swarm's pace until its training ends, and return the exit code. SIGTERM exits with 0 at once.

    Args:
        learner_name: The learner, as `MODULE:LEARNER`.
        ticket_file: The file with the ticket. It may be missing once `home` has stored that.
        home: The device's home directory.
        once: Whether to make only one attempt.
        keep_model: A file that gets each model.
        export: A file that gets the final model.
    """
    ticket = _read_ticket(ticket_file, home)
    for path in filter(None, (keep_model, export)):
        _require_output_path(path)
    with _exit_on_sigterm():
        learner = load_learner(learner_name)
        retry_delay = FIRST_RETRY_DELAY
        while True:
            try:
                result = _take_turn(ticket, home, learner, keep_model, export)
            except _TEMPORARY_ERRORS as error:
                if once:
                    _print(f"Error: {error}", sys.stderr)
                    return TEMPORARY_FAILURE
                delay = _spread(retry_delay)
                retry_delay = min(2 * retry_delay, MAX_RETRY_DELAY)
                problem = error.args[0] if isinstance(error, PeerUnreachable) else error
                _print(f"Warning: {problem} (retrying in {format_duration(delay)})", sys.stderr)
            else:
                if once or result.has_ended:
                    _print(_describe_turn(result))
                    return 0
                delay = _spread(result.return_after)
                retry_delay = FIRST_RETRY_DELAY
                _print(f"{_describe_turn(result)} The next check-in is in {format_duration(delay)}.")
            time.sleep(delay)


def _take_turn(ticket: str | None, home: Path, learner: Any, keep_model: Path | None, export: Path | None) -> CheckIn:
    result = check_in(ticket, home=home, learner=learner)
    for path in filter(None, (keep_model, export if result.has_ended else None)):
        _copy_model(result.path, path)
    return result


def _describe_turn(result: CheckIn) -> str:
    if result.has_ended:
        return "The training has ended, and this device has the final model."
    if result.has_uploaded:
        return "Trained the swarm's model, and uploaded the difference."
    return f"Checked in without an upload, which needs new data and at least {MIN_ROWS} rows."


def _spread(seconds: float) -> float:
    """Vary a delay, so that devices that were switched on together do not return together."""
    return seconds * _rng.uniform(0.5, 1.5)


@contextmanager
def _exit_on_sigterm() -> Iterator[None]:
    """A check-in can end at any instant, and the next one resumes it."""
    earlier = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, earlier)


def export_model(ticket_file: Path | None, home: Path, out: Path | None, which: str | None, *, as_json: bool) -> int:
    """Download a merged model or a release to `out`, and return the exit code.

    Without `out`, the default file is replaced only if it is the previous download.
    """
    ticket = _read_ticket(ticket_file, home)
    path = out or DEFAULT_EXPORT_FILE
    _require_output_path(path)
    if out is None and path.exists() and not _has_same_content(home / DEVICE_MODEL_FILE, path):
        raise ConfigError(
            f"{path} already exists, and is not this reader's last download. Nothing was changed.",
            f"Choose another path with --out, or pass `--out {path}` to replace the file.",
        )
    try:
        model = check_in(ticket, home=home, which=which)
    except (PeerUnreachable, HomeLocked) as error:
        _print(f"Error: {error}", sys.stderr)
        return TEMPORARY_FAILURE
    _copy_model(model.path, path)
    if as_json:
        facts = {"cid": model.cid, "training_round": model.training_round, "release": model.release}
        print_lines(json.dumps({"file": str(path), **facts}))
        return 0
    subject = f"the release {model.release}" if model.release else f"the {which or 'merged'} model"
    origin = f"round {model.training_round}, " if model.training_round else ""
    _print(f"Wrote {subject} to {path}: {origin}CID {model.cid}.")
    return 0


def _read_ticket(file: Path | None, home: Path) -> str | None:
    """Return a light ticket's text, or None if the home has stored one and there is no file."""
    if file is None or not os.path.exists(file):
        if os.path.exists(home / DEVICE_DATABASE_FILE):
            return None
        if file is None:
            raise ConfigError(f"{home} is not the home of a light device or a reader yet.", "Pass --ticket FILE.")
    return str(read_device_ticket(read_ticket_file(file)))


def _require_output_path(path: Path) -> None:
    if os.path.isdir(path) or not os.access(path.parent, os.W_OK):
        raise ConfigError(f"Cannot write to {path}.", "Pass the path of a file in an existing, writable directory.")


def _has_same_content(first: Path, second: Path) -> bool:
    filecmp.clear_cache()  # It would take a file with the same size and time for unchanged.
    return first.is_file() and second.is_file() and filecmp.cmp(first, second, shallow=False)


def _copy_model(source: Path, path: Path) -> None:
    """Replace `path` atomically, unless it has this content already."""
    if _has_same_content(source, path):
        return
    temporary = path.with_name(f".{path.name}.part")
    with source.open("rb") as original, temporary.open("wb") as copy:
        shutil.copyfileobj(original, copy)
        copy.flush()
        os.fsync(copy.fileno())
    os.replace(temporary, path)


def _print(text: str, file: TextIO | None = None) -> None:
    print_lines(escape_control_characters(hide_secrets(text)), file=file)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line of the small distribution, and return the exit code."""
    parser = _build_parser()
    options, unknown = parser.parse_known_args(arguments)
    if unknown:
        parser.error(hide_secrets(f"a light device or a reader does not take these arguments: {' '.join(unknown)}"))
    logging.basicConfig(format="%(levelname)s %(name)s: %(message)s")
    try:
        if options.command == "export":
            return export_model(options.ticket, options.home, options.out, options.which, as_json=options.json)
        return run_device(
            options.learner,
            options.ticket,
            options.home,
            once=options.once,
            keep_model=options.keep_model,
            export=options.export,
        )
    except KeyboardInterrupt:
        _print("Interrupted.", sys.stderr)
        return 130
    except (SwarmError, OSError) as error:
        if isinstance(error, SwarmError):
            print_user_traceback(error)
        _print(f"Error: {error}", sys.stderr)
        return 1


def _parse_path(text: str) -> Path:
    return Path(os.path.expanduser(text))


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="swarmp2p", description="Train as a light device of a swarm, or download its model.", allow_abbrev=False
    )
    parser.add_argument("--version", action="version", version=f"swarmp2p, version {VERSION}")
    commands = parser.add_subparsers(dest="command", required=True)

    def add_command(name: str, summary: str) -> argparse.ArgumentParser:
        command = commands.add_parser(name, help=summary, description=summary, allow_abbrev=False)
        command.add_argument(
            "--ticket", type=_parse_path, metavar="FILE", help="File with the ticket. Only the first run needs it."
        )
        command.add_argument(
            "--home",
            type=_parse_path,
            default=os.environ.get(HOME_ENV_VAR) or str(DEFAULT_PEER_HOME_DIR),
            metavar="FOLDER",
            help=f"Directory for this device's key and model.  [default: {HOME_ENV_VAR} or {DEFAULT_PEER_HOME_DIR}]",
        )
        return command

    run = add_command("run", "Check in at the swarm's pace: download the model, train, and upload the difference.")
    run.add_argument("manifest", nargs="?", help=argparse.SUPPRESS)
    run.add_argument("learner", metavar="MODULE:LEARNER", help="The learner, or a class or function that creates it.")
    run.add_argument("--once", action="store_true", help="Check in once and exit, as for a cron job.")
    run.add_argument("--keep-model", type=_parse_path, metavar="FILE", help="Keep this file updated with the model.")
    run.add_argument("--export", type=_parse_path, metavar="FILE", help="Write the model here when training ends.")
    for option in ("--listen", "--announce", "--max-storage-mb"):  # One configuration can serve both kinds of device.
        run.add_argument(option, help=argparse.SUPPRESS)

    export = add_command("export", "Download a merged model or a release to a safetensors file.")
    export.add_argument("--out", type=_parse_path, metavar="FILE", help=f"[default: {DEFAULT_EXPORT_FILE}]")
    export.add_argument("--json", action="store_true", help="Print machine-readable JSON.")
    which = export.add_mutually_exclusive_group()
    for kind in ("latest", "best"):
        which.add_argument(f"--{kind}", dest="which", action="store_const", const=kind, help=f"The {kind} model.")
    which.add_argument(
        "--release", dest="which", nargs="?", const="release", metavar="NAME", help="This release, or the newest one."
    )
    return parser
