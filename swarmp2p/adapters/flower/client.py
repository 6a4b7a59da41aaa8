"""The member's ClientApp, and the `Grid` through which the ServerApp reaches it."""

import copy
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, NoReturn

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from swarmp2p import ConfigError, swarm_info
from swarmp2p.adapters.flower.state import Records, StateSnapshots
from swarmp2p.adapters.migration.rng import private_randomness

RUN_ID, SERVER_NODE_ID, FIRST_CLIENT_NODE_ID = 1, 1, 2


class LocalClient:
    """A ClientApp with its configuration and state."""

    def __init__(self, app: Any, run_config: Mapping[str, Any], node_config: Mapping[str, Any]) -> None:
        self._app, self._run_config, self._site_config = app, run_config, node_config
        self._context: Context | None = None

    @contextmanager
    def step(self, snapshots: StateSnapshots, number: int) -> Iterator[None]:
        """Allow calls of the ClientApp, which start from the state before step `number`, and save the state afterward."""
        info, before = swarm_info(), snapshots.load_before(number)
        # Simulated members share one dataset. A real member uses all of its data, unless it configures a partition.
        if info.simulated:
            node_config = {**self._site_config, "partition-id": info.member, "num-partitions": info.members}
        else:
            node_config = {"partition-id": 0, "num-partitions": 1, **self._site_config}
        context = self._context = Context(
            RUN_ID, FIRST_CLIENT_NODE_ID + info.member, node_config, decode_state(before), dict(self._run_config)
        )
        try:
            yield
        finally:
            self._context = None
        after = encode_state(context.state)
        snapshots.save(number, None if after == before else after)

    def __call__(self, message: Message) -> Message:
        """Return the ClientApp's reply to a copy of `message`."""
        if self._context is None:
            refuse_own_workflow()
        with private_randomness():
            reply = self._app(copy.deepcopy(message), self._context)
        if reply.has_error():
            raise RuntimeError(f"The ClientApp replied with an error: {reply.error.reason}")
        return reply


def encode_state(state: RecordDict) -> Records:
    """Convert a `context.state` to plain values, in its original order."""
    records: Records = {}
    for name, record in state.items():
        if isinstance(record, ArrayRecord):
            arrays = {key: [item.dtype, [*item.shape], item.stype, item.data] for key, item in record.items()}
            records[name] = ["arrays", arrays]
        else:
            records[name] = ["metrics" if isinstance(record, MetricRecord) else "config", dict(record)]
    return records


def decode_state(records: Records) -> RecordDict:
    """Convert the result of `encode_state` back to a `context.state` that shares no list with it."""
    state = RecordDict()
    for name, (kind, entries) in copy.deepcopy(records).items():
        if kind == "arrays":
            state[name] = ArrayRecord(
                {key: Array(dtype, tuple(shape), stype, data) for key, (dtype, shape, stype, data) in entries.items()}
            )
        else:
            state[name] = (MetricRecord if kind == "metrics" else ConfigRecord)(entries)
    return state


def refuse_own_workflow() -> NoReturn:
    """Raise the error for a ServerApp that does not train with a strategy."""
    raise ConfigError(
        "The ServerApp has its own workflow, such as queries, SecAgg+ or its own training loop. A swarm can run only a "
        "ServerApp that trains with one built-in strategy.",
        "Call strategy.start() once, or return the strategy from server_fn. For secure aggregation, add wire=masked "
        "to merge.rule in draft.toml instead.",
    )


class SwarmGrid(Grid):  # type: ignore[misc]
    """A grid whose nodes all stand for this member's ClientApp."""

    run = SimpleNamespace(run_id=RUN_ID)

    def __init__(self, client: LocalClient) -> None:
        self.client = client
        self.node_count: int | None = None
        """The number of nodes, or `None` until the ServerApp has started a strategy."""

    def get_node_ids(self) -> Iterable[int]:
        # A ServerApp may wait for a certain number of nodes before it starts its strategy.
        return [*range(FIRST_CLIENT_NODE_ID, FIRST_CLIENT_NODE_ID + (self.node_count or 1000))]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        return [self.client(message) for message in messages]

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def set_run(self, run: Any) -> None:
        refuse_own_workflow()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        refuse_own_workflow()

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        refuse_own_workflow()
