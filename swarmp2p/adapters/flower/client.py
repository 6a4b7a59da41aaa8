"""The member's ClientApp."""

import copy
import logging
from collections.abc import Mapping
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.common.constant import ErrorCode

from swarmp2p import ConfigError, swarm_info
from swarmp2p.adapters.flower.state import Records, StateSnapshots
from swarmp2p.adapters.migration.rng import private_randomness

_log = logging.getLogger(__name__)
RUN_ID, SERVER_NODE_ID, FIRST_CLIENT_NODE_ID = 1, 1, 2


class LocalClient:
    """A ClientApp with its configuration and state."""

    def __init__(self, app: Any, run_config: Mapping[str, Any], node_config: Mapping[str, Any]) -> None:
        self._app, self._run_config, self._site_config = app, run_config, node_config
        self._logged_failures = set[str]()

    def call(self, message: Message, snapshots: StateSnapshots, step: int) -> Message:
        """Return the ClientApp's reply, starting from the state before `step`, and save the state afterward."""
        info, before = swarm_info(), snapshots.load_before(step)
        # Simulated members share one dataset. A real member uses all of its data, unless it configures a partition.
        if info.simulated:
            node_config = {**self._site_config, "partition-id": info.member, "num-partitions": info.members}
        else:
            node_config = {"partition-id": 0, "num-partitions": 1, **self._site_config}
        context = Context(RUN_ID, own_node_id(), node_config, decode_state(before), dict(self._run_config))
        with private_randomness():
            reply = self._app(copy.deepcopy(message), context)
        if reply.has_error():
            raise RuntimeError(f"The ClientApp replied with an error: {reply.error.reason}")
        after = encode_state(context.state)
        snapshots.save(step, None if after == before else after)
        return reply

    def evaluate(self, message: Message, snapshots: StateSnapshots, step: int) -> Message:
        """Call the ClientApp. As in Flower, a failure becomes an error reply and leaves the state unchanged."""
        try:
            return self.call(message, snapshots, step)
        except ConfigError:
            raise
        except Exception as error:
            if (reason := f"{type(error).__name__}: {error}") not in self._logged_failures:
                self._logged_failures.add(reason)
                _log.warning(
                    "The ClientApp's evaluation failed. Training continues without its metrics.", exc_info=True
                )
            return Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)


def own_node_id() -> int:
    """Return the ID of this member's node."""
    return FIRST_CLIENT_NODE_ID + swarm_info().member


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


def own_workflow_error() -> ConfigError:
    """Return the error for a ServerApp that does not train with a strategy."""
    return ConfigError(
        "The ServerApp has its own workflow, such as queries, SecAgg+ or its own training loop. A swarm can run only a "
        "ServerApp that trains with one built-in strategy.",
        "Call strategy.start() once, or return the strategy from server_fn. For secure aggregation, add wire=masked "
        "to merge.rule in draft.toml instead. For survival curves and regressions, "
        "see `swarmp2p new --for statistics`.",
    )
