"""`SwarmPeer` behaves alike under asyncio and trio. The tests are written with anyio, which runs on both."""

import asyncio
import inspect
import threading
from functools import partial, wraps

import anyio
import numpy as np
import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p import ConfigError, LearnerFailed, NestedPeer, NotAMember, SwarmError, SwarmPeer
from swarmp2p.common.home import Home
from swarmp2p.core.types import VoteKind
from swarmp2p.peer.runtime.asyncio_bridge import BridgedIterator, bridge_for_caller
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.local_swarms import local_swarms
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.long_runs import long_cases
from tests.peer.swarm_support import Average

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
START = {"mean": np.zeros(3, np.float32)}


def under(*loops):
    """Run an async test once under each of the event loops."""

    def decorate(test):
        @wraps(test)
        def run(loop, **fixtures):
            anyio.run(partial(test, **fixtures), backend=loop)

        signature = inspect.signature(test)
        loop = inspect.Parameter("loop", inspect.Parameter.POSITIONAL_OR_KEYWORD)
        run.__signature__ = signature.replace(parameters=[loop, *signature.parameters.values()])
        del run.__wrapped__
        return pytest.mark.parametrize("loop", loops)(run)

    return decorate


both_loops = under("asyncio", "trio")


@pytest.fixture
def solo(tmp_path, chain_url):
    """A swarm in which alice completes three rounds alone."""
    with local_swarm(START, ["alice"], rounds=3, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        yield swarm


@pytest.fixture
def pair(tmp_path, chain_url):
    """A swarm in which alice waits for bob."""
    with local_swarm(START, ["alice", "bob"], rounds=2, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        yield swarm


def open_peer(swarm, name="alice", learner=None, **options):
    return SwarmPeer.open(swarm.manifest, learner=learner or Average(1.0), weight=1, **swarm.options(name), **options)


def assert_closed(swarm):
    Home.open(swarm.home("alice")).close()


class Blocked(Average):
    """A learner whose training waits for `release`, and then fails."""

    def __init__(self):
        super().__init__(1.0)
        self.started, self.release = threading.Event(), threading.Event()

    def train(self, interval):
        self.started.set()
        self.release.wait(WATCHDOG_SECONDS)
        raise ZeroDivisionError("a batch of 0")


@both_loops
async def test_peer_delivers_rounds_models_events_and_step_callbacks(solo, tmp_path):
    steps, kinds, best = [], [], []

    async def read_events(events):
        kinds.extend([event.kind async for event in events])

    async def read_models(peer):
        async for model in peer.watch_best(tmp_path / "best.safetensors"):
            best.append((model.round, float(load_file(model.path)["mean"][0])))

    def on_step(step, round_, rank):
        steps.append((step, round_, threading.current_thread()))

    async with anyio.create_task_group() as outer, open_peer(solo, on_step=on_step) as peer:
        assert isinstance(peer, SwarmPeer)
        outer.start_soon(read_events, peer.events())  # This loop ends when the peer closes.
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(read_models, peer)
            unread = peer.rounds()
            await peer.wait_for_round(1)
            assert peer.status().merged_rounds >= 2
            rounds = [round_ async for round_ in peer.rounds()]
        assert (peer.status().phase, peer.result.reason) == ("stopped", "max_rounds")
        assert peer.head == peer.best == peer.status().head == rounds[-1].merged
    assert [round_.number for round_ in rounds] == [1, 2, 3]
    assert [round_ async for round_ in unread] == rounds
    assert best[-1] == (3, 0.875)
    assert "applied" in kinds
    assert [round_ for step, round_, _ in steps if step == "apply"] == [0, 1, 2, 3]
    assert {thread for *_, thread in steps} == {threading.current_thread()}
    assert load_file(await peer.export(tmp_path / "after.safetensors"))["mean"][0] == 0.875
    assert_closed(solo)


@under("asyncio", *long_cases(["trio"]))
async def test_two_peers_share_one_event_loop(pair, tmp_path):
    async def run_learner(name, number):
        async with open_peer(pair, name, Average(number)) as peer:
            async for _ in peer.rounds():
                pass
            await peer.export(tmp_path / f"{name}.safetensors", "head")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run_learner, "alice", 1.0)
        tasks.start_soon(run_learner, "bob", 3.0)
    assert [load_file(tmp_path / f"{name}.safetensors")["mean"][0] for name in ("alice", "bob")] == [1.5, 1.5]


@both_loops
async def test_peer_proposes_raises_call_errors_and_leaves(pair, tmp_path):
    async def use(peer):
        async with peer.events() as events:
            invitation = await peer.invite(bytes(range(20)), max_weight=10)
            ((id_, listed),) = peer.proposals().items()
            assert listed == invitation == await peer.sign(id_)
            while (event := await events.receive()).kind != "proposal":
                pass
            assert event.data["id"] == id_
        with pytest.raises(trio.ClosedResourceError):
            events.receive_nowait()
        assert (await peer.propose(VoteKind.STOP)).body.kind is VoteKind.STOP
        assert peer.multiaddrs[0].startswith("/ip4/127.0.0.1/")
        with pytest.raises(ConfigError, match="No pending proposal"):
            await peer.sign("vote-0")
        with pytest.raises(ConfigError, match="CID"):
            await peer.fetch("nonsense", peer.multiaddrs[0], tmp_path / "fetched")
        await peer.leave()
        await anyio.sleep_forever()

    with pytest.raises(NotAMember):
        async with open_peer(pair) as peer:
            await use(peer)


@both_loops
async def test_cancellation_ends_calls_and_the_peer_without_waiting_for_the_learner(solo, tmp_path):
    learner = Blocked()
    with anyio.CancelScope() as scope:
        async with open_peer(solo, learner=learner) as peer:
            await anyio.to_thread.run_sync(learner.started.wait)
            for wait in (peer.rounds().__anext__, peer.watch_best(tmp_path / "best").__anext__, peer.events().receive):
                with anyio.move_on_after(0.01):
                    while True:
                        await wait()
            assert peer.status().phase == "collecting"
            scope.cancel()
            await peer.wait_for_round(0)
    assert scope.cancelled_caught
    assert_closed(solo)
    learner.release.set()
    async with open_peer(solo) as peer:
        assert [round_.number async for round_ in peer.rounds()] == [1, 2, 3]


@both_loops
async def test_a_failing_learner_cancels_the_block_and_raises_one_error(solo):
    learner = Blocked()

    async def use(peer):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(peer.wait_for_round, 0)
            tasks.start_soon(peer.rounds().__anext__)
            learner.release.set()
            await anyio.sleep_forever()

    with pytest.raises(LearnerFailed) as caught:
        async with open_peer(solo, learner=learner) as peer:
            await use(peer)
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    await anyio.sleep(0.001)  # No cancellation is left over.
    assert_closed(solo)


@both_loops
async def test_errors_of_the_caller_and_of_opening_arrive_unchanged(pair):
    def on_step(*_):
        raise LookupError("in the callback")

    with pytest.raises(LookupError, match="in the callback"):
        async with open_peer(pair, on_step=on_step):
            await anyio.sleep_forever()
    with pytest.raises(KeyError, match="in the block"):
        async with open_peer(pair):
            raise KeyError("in the block")
    assert_closed(pair)
    with pytest.raises(ConfigError, match=r"missing\.toml"):
        async with SwarmPeer.open(pair.folder / "missing.toml", learner=None):
            pass


@pytest.fixture
def nested(tmp_path, chain_url):
    with local_swarms(START, {"north": ["ann"]}, rounds=2, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarms:
        yield swarms


@under("asyncio")
async def test_nested_peer_runs_under_asyncio(nested, tmp_path):
    threads = set()
    options = nested.options("north", "ann", on_step=lambda *_: threads.add(threading.current_thread()))
    async with NestedPeer.open(learner=Average(1.0), weight=1, **options) as peer:
        await peer.wait_for_round(0)
        assert (await anext(peer.inner_rounds())).number == 1
        assert [round_.number async for round_ in peer.rounds()] == [1, 2]
        best = [model async for model in peer.watch_best(tmp_path / "best.safetensors")]
        assert best[-1].cid == peer.result.best
        assert (await peer.export(tmp_path / "exported.safetensors")).read_bytes() == best[-1].path.read_bytes()
    assert threads == {threading.current_thread()}


@under("asyncio")
async def test_a_busy_peer_does_not_block_asyncio_and_closes_despite_repeated_cancellation(pair):
    opened, is_busy, release = asyncio.Future(), threading.Event(), threading.Event()

    async def run_learner():
        async with open_peer(pair) as peer:
            opened.set_result(peer)
            await asyncio.Event().wait()

    async def occupy_peer_thread():
        is_busy.set()
        assert release.wait(WATCHDOG_SECONDS)
        return "item"

    class Items:
        def __anext__(self):
            return occupy_peer_thread()

    task = asyncio.create_task(run_learner())
    peer = await opened
    items = BridgedIterator(bridge_for_caller(peer), Items())
    waiting = asyncio.create_task(anext(items))
    await asyncio.to_thread(is_busy.wait)
    assert (peer.status().phase, peer.proposals(), len(peer.multiaddrs)) == ("collecting", {}, 1)
    events = peer.events()
    for _ in range(3):
        task.cancel()
        waiting.cancel()
        await asyncio.sleep(0)
    assert not task.done()
    release.set()
    await asyncio.wait([task, waiting])
    assert (task.cancelled(), waiting.cancelled()) == (True, True)
    assert await anext(items) == "item", "an item that arrives during a cancellation is not lost"
    assert_closed(pair)
    _ = [event async for event in events]
    with pytest.raises(SwarmError, match="This peer is closed"):
        await peer.wait_for_round(0)


@under("asyncio")
async def test_asyncio_timeouts_work_around_the_block(solo):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), open_peer(solo):
            pytest.fail("The peer has opened although it was cancelled.")
    assert_closed(solo)
    learner = Blocked()
    learner.release.set()
    with pytest.raises(LearnerFailed):
        async with asyncio.timeout(WATCHDOG_SECONDS), open_peer(solo, learner=learner):
            await asyncio.Event().wait()
    assert asyncio.current_task().cancelling() == 0


def test_every_public_coroutine_can_be_awaited_from_asyncio():
    for cls in (SwarmPeer, NestedPeer):
        coroutines = {name: value for name, value in vars(cls).items() if inspect.iscoroutinefunction(value)}
        undecorated = {name for name, value in coroutines.items() if not hasattr(value, "__wrapped__")}
        delegating = {"export", "run"} if cls is SwarmPeer else set()  # These call decorated ones.
        assert {name for name in undecorated if not name.startswith("_")} == delegating
