"""The last step of every layer's conformance check: real peers merge a round, restart, and merge another."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager
from typing import Any, Protocol

import numpy as np
import trio

from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.swarm_peer import SwarmPeer
from swarmp2p.testing.running import describe_peers
from swarmp2p.testing.virtual_time import real_time, time_limit

ROUNDS = 2
DEFAULT_TIMEOUT = 120.0
"""The seconds within which the peers must finish both rounds."""
MEMBER_NAMES = ("first", "second", "third")
"""The smallest swarm in which a member downloads a slice that the others have merged."""
_MODEL_ELEMENTS = 3 * CHUNK_SIZE // 4 - 100
"""The size of a float32 model of three chunks, so that each member leads a slice."""


class OpenPeer(Protocol):
    """A function that runs a member's peer, as `MemorySwarm.peer` does."""

    def __call__(
        self, name: str, learner: Learner, /, *, weight: Callable[[], int] | None = None
    ) -> AbstractAsyncContextManager[SwarmPeer]: ...


class StepLearner:
    """A learner that adds a number to every element in each batch, so that the merged models are known in advance."""

    def __init__(self, number: int = 0) -> None:
        self.weight = 1 + 2 * number
        self.step = np.float32((1 + number) / 64)  # Secure aggregation would clip larger steps.
        self.values = np.arange(_MODEL_ELEMENTS, dtype=np.float32) % 251 / 256

    def train(self, interval: int) -> None:
        self.values = self.values + interval * self.step

    def evaluate(self) -> dict[str, float]:
        return {"accuracy": float(self.values[0])}

    def get_weights(self) -> Mapping[str, Any]:
        return {"values": self.values}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.values = np.array(weights["values"])


def step_arguments(members: int) -> dict[str, Any]:
    """Return the arguments of `create` for `StepLearner`s. Every update is merged, however slow the machine is."""
    return {"rounds": ROUNDS, "sync_interval": 1, "min_updates": members, "settings": PeerSettings(overlap=False)}


async def check_weighted_mean_rounds(open_peer: OpenPeer, names: tuple[str, ...], timeout: float) -> None:
    """Run `check_rounds` with `StepLearner`s, and check that each ends with the weighted mean of both rounds."""
    learners = await check_rounds(open_peer, names, StepLearner, timeout)
    step = np.average([each.step for each in learners], weights=[each.weight for each in learners])
    expected = StepLearner().values + ROUNDS * step
    for name, learner in zip(names, learners, strict=True):
        assert np.allclose(learner.values, expected, rtol=0, atol=1e-4), (
            f"After a restart and another round, the member {name} has a model that is not the weighted mean"
        )


async def check_rounds[LearnerT: Learner](
    open_peer: OpenPeer, names: tuple[str, ...], make_learner: Callable[[int], LearnerT], timeout: float
) -> list[LearnerT]:
    """Check that the members of a swarm with `ROUNDS` rounds merge one, restart with new learners, and finish.

    Args:
        open_peer: A function that starts or resumes a member.
        names: The members' names, starting with the founder's.
        make_learner: A function that returns a new learner for a member's position in `names`.
        timeout: The seconds within which both rounds must finish.

    Returns:
        The learners from after the restart.

    Raises:
        AssertionError: If a peer fails, the time runs out, or the members disagree. A peer's error is its cause.
    """
    with real_time():
        deadline = trio.current_time() + timeout
        await _run_peers(open_peer, names, [*map(make_learner, range(len(names)))], deadline, is_restart=False)
        learners = [*map(make_learner, range(len(names)))]
        await _run_peers(open_peer, names, learners, deadline, is_restart=True)
    return learners


async def _run_peers(
    open_peer: OpenPeer, names: tuple[str, ...], learners: Sequence[Learner], deadline: float, *, is_restart: bool
) -> None:
    stage = "the round after the restart" if is_restart else "the first round"
    peers: dict[str, SwarmPeer] = {}
    events = {}
    progress = "Not all peers could start or close."
    with failing_as_assertion(f"A peer failed in {stage}"), time_limit(deadline) as whole:
        async with AsyncExitStack() as stack:
            for name, learner in zip(names, learners, strict=True):
                weight = None if is_restart else _sit_out_after_first_merge(learner, peers, name)
                peers[name] = await stack.enter_async_context(open_peer(name, learner, weight=weight))
                events[name] = peers[name].events()
            try:
                for peer in peers.values():
                    await (peer.run() if is_restart else anext(peer.rounds(), None))
            except trio.Cancelled:
                progress = describe_peers(peers, events)
                raise
            heads = {name: str(peer.head) for name, peer in peers.items()}
    assert not whole.cancelled_caught, f"The peers did not finish {stage} within `timeout`. {progress}"
    assert len({*heads.values()}) == 1, f"The members have different models after {stage}: {heads}"


def _sit_out_after_first_merge(learner: Learner, peers: Mapping[str, SwarmPeer], name: str) -> Callable[[], int]:
    """Return a weight function that keeps the second round from beginning before the restart."""
    own = PeerOptions(learner=learner).weight
    assert callable(own)

    def weight() -> int:
        return 0 if name in peers and peers[name].context.view.merged_rounds else own()

    return weight


@contextmanager
def failing_as_assertion(problem: str) -> Iterator[None]:
    """Turn any error into an `AssertionError` that starts with `problem`, and has that error as its cause."""
    try:
        with simplify_user_facing_errors():
            yield
    except Exception as error:
        first = error
        while isinstance(first, ExceptionGroup):
            first = first.exceptions[0]
        raise AssertionError(f"{problem}: {type(first).__name__}: {first}") from error
