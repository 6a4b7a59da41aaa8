"""The `Grid` through which a ServerApp sees the swarm's members."""

import logging
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, NoReturn

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from swarmp2p.adapters.flower.client import FIRST_CLIENT_NODE_ID, RUN_ID, own_workflow_error
from swarmp2p.adapters.flower.rounds import StrategyRounds
from swarmp2p.adapters.flower.server_thread import ServerThread, Stage
from swarmp2p.adapters.flower.strategies import samples_clients

_log = logging.getLogger(__name__)
MAX_POLLS = 5
"""The number of times that a ServerApp can count the nodes before its strategy starts, without seeming to wait."""


class SwarmGrid(Grid):  # type: ignore[misc]
    """A grid with one node for each member. This member's client answers for all of them."""

    run = SimpleNamespace(run_id=RUN_ID)

    def __init__(self, thread: ServerThread, count_members: Callable[[], int]) -> None:
        self._thread, self._count_members, self._polls = thread, count_members, 0
        self.rounds: StrategyRounds | None = None
        """The strategy, once the ServerApp has started it."""

    def get_node_ids(self) -> list[int]:
        count, self._polls = self._count_members(), self._polls + 1
        if self.rounds is None and self._polls > MAX_POLLS:  # A test run has one member, and would wait forever.
            members, count = count, count + min(self._polls - MAX_POLLS, 32) ** 2
            _log.warning(
                "The ServerApp seems to wait for more than the %d member(s) of this run, so get_node_ids() reports %d "
                "nodes until the strategy starts. Remove the wait, and set rounds.min_updates in draft.toml instead.",
                members,
                count,
            )
        return [*range(FIRST_CLIENT_NODE_ID, FIRST_CLIENT_NODE_ID + count)]

    def sample(self, candidates: list[Any], size: int) -> list[Any]:
        """Replace Flower's sampling, without waiting for more nodes. A strategy's fractions have no effect."""
        stages = Stage.TRAIN, Stage.EVALUATE
        if self.rounds is not None and any(samples_clients(self.rounds.strategy, stage) for stage in stages):
            return candidates
        return candidates[:size]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        if self.rounds is None:
            self._refuse()
        messages = [*messages]
        return self.rounds.exchange(messages, self._count_members()) if messages else []

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        self._thread.fail(own_workflow_error())

    set_run = push_messages = pull_messages = _refuse
