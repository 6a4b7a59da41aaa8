"""The file that `swarmp2p check --bundle` writes for a site to send to its coordinator.

Every line consists of fixed words, numbers, or identifiers of a fixed form. Never copy a message, a name, a path or the
value of a setting into it. `find_known_phrases` gives what may be said about a message.
"""

import json
import os
import platform
import re
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path

from swarmp2p.cli.console import echo
from swarmp2p.common.default_outputs import is_foreign_text
from swarmp2p.common.file_names import ACCEPTED_MEMBERSHIP_OFFER_FILE, PEER_HOME_DIR, STUDIES_DIR
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.common.liveness import running_since
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.version import VERSION
from swarmp2p.peer.learner import COMMON_ML_PACKAGE_NAMES
from swarmp2p.peer.status.event_log import describe_recent_events, format_utc
from swarmp2p.peer.status.known_messages import classify_error, find_known_phrases
from swarmp2p.peer.status.status_file import STATUS_FILE
from swarmp2p.peer.status.status_text import ACTION_DESCRIPTIONS
from swarmp2p.programs.project_dir import read_dashboard_status_messages
from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.studies.monitoring.overview import build_overview
from swarmp2p.studies.site import Site
from swarmp2p.studies.state import list_studies
from swarmp2p.studies.store import DocumentStore

TITLE = "# swarmp2p support bundle\n"
MAX_LISTED_RUNS = 3
_PACKAGES = ("trio", "libp2p", "scikit-learn", *(name for name in COMMON_ML_PACKAGE_NAMES if name != "swarmp2p"))
_VARIABLES = ("HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SWARMP2P_PASSWORD", "SWARMP2P_RPC")
_VERSION, _SHORT_ID = r"[0-9]{1,4}(\.[0-9]{1,4}){1,3}", "(0x)?[0-9a-f]{8}"


@contextmanager
def write_bundle_afterward(path: Path, folder: Path, home: Path, checks: Sequence[CheckResult]) -> Iterator[None]:
    """Describe the site in `folder` after the block has filled `checks`, even if it fails or is interrupted.

    Raises:
        ConfigError: If `path` exists and is not an earlier bundle.
    """
    if is_foreign_text(path, TITLE):
        raise ConfigError(f"{path} exists and is not a support bundle.", "Pass a new file name to --bundle.")
    try:
        with unwrapped():
            yield
    finally:
        write_file_readable_by_others(path, _render_bundle(folder, home, checks, sys.exception()))
        echo(f"Wrote the support bundle {path}. Read it, and then send it to your coordinator.", err=True)


def _render_bundle(folder: Path, home: Path, checks: Sequence[CheckResult], error: BaseException | None) -> str:
    sections = {
        "Versions": _describe_installation(),
        "Checks": _describe_checks(checks, error),
        "Setup": _describe_setup(home),
        "Node": _describe_node(home),
        "Recent events of the node": describe_recent_events(home),
    }
    if os.path.isdir(home / STUDIES_DIR):
        sections |= {
            "Consortium": _describe_consortium(folder),
            "Recent events of the service": describe_recent_events(home / STUDIES_DIR),
            "Latest unfinished runs": _describe_runs(folder),
        }
    lines = [
        TITLE,
        f"Written at {format_utc(time.time())}. Messages are reduced to fixed phrases.",
        "Sites are identified by the start of their public addresses.",
    ]
    for heading, section in sections.items():
        lines += ["", f"## {heading}", "", *([*_until_error(section)] or ["none"])]
    return "\n".join([*lines, ""])


def _until_error(lines: Iterable[str]) -> Iterator[str]:
    try:
        yield from lines
    except Exception as error:  # Any file may be damaged in any way.
        yield f"could not be read: {'; '.join(classify_error(error))}"


def _start_of(text: str, pattern: str) -> str:
    return match[0] if (match := re.match(pattern, text)) else "unknown"


def _phrases(*messages: str) -> str:
    return "".join(f" [{phrase}]" for phrase in find_known_phrases(*messages))


def _yes_or_no(value: object) -> str:
    return "yes" if value else "no"


def _list_sites(addresses: Iterable[str]) -> str:
    return ", ".join(_start_of(address, _SHORT_ID) for address in addresses) or "nobody"


def _describe_installation() -> Iterator[str]:
    yield f"swarmp2p {VERSION}"
    yield f"Python {platform.python_version()}"
    yield f"{platform.system()} {_start_of(platform.release(), _VERSION)} on {platform.machine()}"
    for package in _PACKAGES:
        with suppress(metadata.PackageNotFoundError):
            yield f"{package} {_start_of(metadata.version(package), _VERSION)}"


def _describe_checks(checks: Sequence[CheckResult], error: BaseException | None) -> Iterator[str]:
    for check in checks:
        yield f"{check.heading}{_phrases(check.said, *check.mends)}".rstrip()
    if error is not None:
        yield f"The checks ended early: {'; '.join(classify_error(error))}"


def _describe_setup(home: Path) -> Iterator[str]:
    variables = [name for name in _VARIABLES if os.environ.get(name) or os.environ.get(name.lower())]
    yield f"variables that are set: {', '.join(variables) or 'none'}"
    if accepted := read_saved_command_state(home / ACCEPTED_MEMBERSHIP_OFFER_FILE):
        yield f"review approved: {_yes_or_no(accepted.get('shown'))}"
        yield f"joined: {_yes_or_no(accepted.get('joined'))}"
    for notice in read_dashboard_status_messages(home).get("notices", ()):
        if phrases := _phrases(*notice):
            yield f"notice:{phrases}"


def _describe_node(home: Path) -> Iterator[str]:
    yield f"`swarmp2p run` is running: {_yes_or_no(running_since(home))}"
    if not (home / STATUS_FILE).exists():
        return
    status = json.loads((home / STATUS_FILE).read_bytes())
    yield f"last status of {_list_sites([status['address']])}: {format_utc(status['time'])}"
    round_ = status.get("training_round", status["round"])
    yield f"round {round_:d}, {_start_of(status['phase'], 'collecting|merging|stopped')}"
    yield f"doing: {', '.join(ACTION_DESCRIPTIONS.get(action, 'other') for action in status['doing']) or 'nothing'}"
    yield f"waiting for: {_list_sites(status['waits_for'])}"
    yield f"connected to: {_list_sites(status['connected'])}"
    for attempt in status["trying"]:
        yield f"cannot reach {_list_sites([attempt])}{_phrases(attempt)}"
    if problems := [*filter(None, [status["trouble"]]), *status.get("unreached", ())]:
        yield f"has a problem{_phrases(*problems)}"
    for address, version in status.get("versions", {}).items():
        yield f"{_list_sites([address])} has version {_start_of(version, _VERSION)}"


def _describe_consortium(folder: Path) -> Iterator[str]:
    site = Site.open(folder)
    yield f"this site: {_list_sites([site.id])}"
    overview = build_overview(DocumentStore(site))
    yield f"`swarmp2p serve` is running: {_yes_or_no(overview['serving'])}"
    yield from (f"has a problem{_phrases(notice)}" for notice in overview["notices"])
    for other in overview["sites"]:
        facts = f"open port: {_yes_or_no(other['open_port'])}, connected: {_yes_or_no(other['connected'])}"
        yield f"site {_list_sites([other['key']])}, {facts}{_phrases(other['error'] or '')}"
    for study in overview["studies"]:
        runs = ", ".join(
            f"{count} {status}" for status, count in Counter(run["status"] for run in study["runs"]).items()
        )
        review = ", needs this site's review" * study["needs_review"]
        yield f"study {_start_of(study['id'], _SHORT_ID)}: {study['status']}{review}; runs: {runs or 'none'}"
    site.settings()  # An invalid site.toml keeps the service from starting, so its error belongs here.


def _describe_runs(folder: Path) -> Iterator[str]:
    studies = list_studies(DocumentStore(Site.open(folder)))
    runs = [run for study in studies for run in study.runs if run.attempts and run.status != "finished"]
    for run in runs[-MAX_LISTED_RUNS:]:
        home = run.directory / PEER_HOME_DIR
        yield f"run {run.index + 1} of study {_start_of(run.study.id, _SHORT_ID)}: {run.status}"
        yield from (f"  {line}" for line in (*_until_error(_describe_node(home)), *describe_recent_events(home)))
