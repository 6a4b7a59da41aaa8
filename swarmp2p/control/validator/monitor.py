"""The task that tells the operator, and the site's other processes, about the state of a validator."""

from collections.abc import Callable, Mapping

import trio

from swarmp2p.common.liveness import mark_running
from swarmp2p.control.validator.diagnosis import NOTICE_DELAY, assess_chain, find_problems, find_route_problems
from swarmp2p.control.validator.health import ChainHealth
from swarmp2p.control.validator.messages import Account
from swarmp2p.control.validator.node import POLL_INTERVAL, ValidatorNode
from swarmp2p.control.validator.routes import TunnelRoutes

RECURRENCE_TIME = 60.0
"""Seconds for which a problem must have been gone before its return counts as a new one."""
_USUAL_AT_START = frozenset({"quorum", "strangers", "absence", "routes"})
"""The subjects that are reported only if they last. A new site still lacks direct connections and the others' names."""


class ProblemLog:
    """Warns once about each problem, although its details change or it pauses while sites come and go."""

    def __init__(self, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._last_seen: dict[str, float] = {}

    def update(self, problems: Mapping[str, str]) -> None:
        """Take note of the current problems' messages, by subject."""
        now = trio.current_time()
        for subject, message in problems.items():
            if subject not in self._last_seen:
                self._warn(message)
            self._last_seen[subject] = now
        self._last_seen = {subject: at for subject, at in self._last_seen.items() if now - at < RECURRENCE_TIME}


async def monitor_node(
    node: ValidatorNode,
    routes: TunnelRoutes,
    read_names: Callable[[], Mapping[Account, str]],
    report: Callable[[str], object],
    on_update: Callable[[ChainHealth, dict[str, str]], object],
) -> None:
    """Keep a node's `ChainHealth` on disk, until cancelled. Short waits appear there, but are not reported.

    Args:
        node: The site's node.
        routes: Its network.
        read_names: Returns the sites' names.
        report: Receives each new summary of the chain.
        on_update: Regularly receives the health, and the lasting problems by subject.
    """
    since: dict[str, float] = {}
    absent: set[Account] = set()
    reported = ""
    node.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    (saved := ChainHealth(node.url)).save(node.directory)
    with mark_running(node.directory):
        while True:
            names = read_names()
            now = trio.current_time()
            problems = find_problems(node, names) | find_route_problems(node, routes, names)
            was_absent = absent
            absent = {*node.status.validators}.difference(node.voting) if node.status else set()
            if absent - was_absent:  # A further site may be missing only briefly, however long the others have been.
                since.pop("absence", None)
            subjects = [*problems, *(["absence"] if absent else [])]
            since = {subject: since.get(subject, now) for subject in subjects}
            brief = {item for item in since.keys() & _USUAL_AT_START if now < since[item] + NOTICE_DELAY}
            shown = [text for subject, text in problems.items() if subject == "quorum" or subject not in brief]
            health = assess_chain(node, names, shown)
            if health != saved and health.save(node.directory):
                saved = health
            on_update(health, {subject: text for subject, text in problems.items() if subject not in brief})
            if node.is_ready and "absence" not in brief and health.summary != reported:
                report(reported := health.summary)
            await trio.sleep(POLL_INTERVAL)
