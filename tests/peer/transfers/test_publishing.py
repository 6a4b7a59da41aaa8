"""Publishing to an IPFS node: only public merged models, never updates."""

import json
import logging
import shutil
from collections.abc import Callable, Collection
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import trio
from multiformats import CID

from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.errors import ConfigError, StoreUnreachable
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.content.published_files import OWNERS_FILE
from swarmp2p.peer.connections.ipfs import PUBLISH_RETRY_DELAY, are_models_public, keep_publishing_files_to_ipfs
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_swarm import run_all
from tests.control.terms.manifest_support import MINIMAL
from tests.dataplane.content.fake_kubo import fake_kubo
from tests.limits import support
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm


class Publisher(MemoryStore):
    """Records the files that it is asked to publish."""

    def __init__(self) -> None:
        super().__init__()
        self.told: list[set[Digest]] = []
        self.away = False

    def publish(self, files: Collection[Digest]) -> None:
        if self.away:
            raise StoreUnreachable("The node is away.")
        self.told.append(set(files))

    def withdraw(self) -> bool:
        return False


async def until(condition: Callable[[], bool]) -> None:
    """Poll without a virtual deadline, because the store's thread does not use trio's clock."""
    while not condition():
        await trio.sleep(PUBLISH_RETRY_DELAY)


@pytest.mark.integration
@pytest.mark.parametrize("public", [True, None, False])
async def test_only_merged_models_of_public_swarms_are_published(tmp_path: Path, public: bool | None) -> None:
    learners = {"alice": Average(1.0), "bob": Average(3.0)}
    weights = {"mean": np.zeros(3, np.float32)}
    async with open_quick_swarm(weights, list(learners), rounds=3, folder=tmp_path, public=public) as swarm:
        swarm.stores["bob"].close()
        store = swarm.stores["bob"] = Publisher()
        heads = await run_all(swarm, learners)
        contract = swarm.chain.model
        models = {contract.config.genesis, *(result.merged for result in contract.results.values())}
    head, told = bytes(CID.decode(heads["bob"]).raw_digest), set[Digest]().union(*store.told)
    if public:
        assert told <= models
        assert head in store.told[-1], "the last model is there when the peer has ended"
    else:
        assert told == set()


@pytest.mark.parametrize(
    ("public", "content", "cause"),
    [(None, None, "not public"), (False, None, "not public"), (True, MemoryStore, "`content`")],
)
async def test_ipfs_option_is_refused_before_the_member_enrolls(tmp_path, public, content, cause) -> None:
    async with open_quick_swarm({"mean": np.zeros(3)}, ["alice"], rounds=1, folder=tmp_path, public=public) as swarm:
        with fake_kubo() as node, pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match=cause), allow_unwrapped=True):
            async with swarm.peer("alice", None, content=content, ipfs=node.multiaddr):
                pass
        assert not node.asked
        assert not swarm.chain.model.member_of(swarm.keys["alice"].address).status.enrolled


@pytest.mark.integration
@pytest.mark.parametrize("has_owners", [True, False], ids=["current", "from 0.4.0"])
async def test_each_experiment_keeps_its_initial_and_final_model_pinned(tmp_path, has_owners) -> None:
    expected = set()
    with fake_kubo() as node:
        for start in (0, 100):
            weights = {"mean": np.full(3, start, np.float32)}
            options = {"rounds": 4, "folder": tmp_path, "public": True, "ipfs": node.multiaddr, "name": f"at-{start}"}
            opening = open_quick_swarm(weights, ["alice"], **options)
            async with opening as swarm, swarm.peer("alice", Average(1.0), weight=1) as peer:
                await peer.run()
                expected |= {*map(peer.context.cid, peer.context.public_digests())}
            with closing(KuboStore(tmp_path / "alice/content", node.multiaddr)) as store:
                while store.withdraw():
                    pass
            assert node.pins.keys() == expected
            if not has_owners:
                (tmp_path / "alice/content" / OWNERS_FILE).unlink()


def test_the_archived_owners_keep_their_files(tmp_path) -> None:
    archived = Path(__file__).parents[3] / "interop/released/lifetimes/1" / OWNERS_FILE
    shutil.copy(archived, tmp_path)
    with fake_kubo() as node, closing(KuboStore(tmp_path, node.multiaddr)) as store:
        store.publish_for("third", True)
        store.publish([])
    before, after = (json.loads(path.read_text())["swarms"] for path in (archived, tmp_path / OWNERS_FILE))
    assert after == before | {"third": []}


@pytest.mark.parametrize("has_stopped", [True, False])
async def test_a_cancelled_peer_publishes_only_the_final_model(has_stopped) -> None:
    with closing(Publisher()) as store:
        head = store.put(b"a model").digest
        with trio.CancelScope() as scope:
            async with keep_publishing_files_to_ipfs(store, lambda: {head}, trio.Event, lambda: has_stopped):
                scope.cancel()
                await trio.sleep_forever()
        assert store.told == [{head}] * has_stopped


def test_manifest_public_setting_takes_precedence_over_visitors() -> None:
    open_to_all, members_only, unsaid = (replace(parse_manifest(MINIMAL), public=each) for each in (True, False, None))
    assert [are_models_public(terms, 0) for terms in (open_to_all, members_only, unsaid)] == [True, False, False]
    assert are_models_public(open_to_all, 1)
    assert are_models_public(unsaid, 1)
    with pytest.raises(ConfigError, match=r"swarm\.toml restricts the models to members"):
        are_models_public(members_only, 1)


async def test_publishing_is_retried_while_the_ipfs_node_is_unreachable(
    autojump_clock: trio.testing.MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    store, change = Publisher(), trio.Event()
    model = store.put(b"a model").digest
    files = {model, bytes(32)}
    store.away = True
    with caplog.at_level(logging.WARNING):
        async with keep_publishing_files_to_ipfs(store, lambda: files, lambda: change):
            await until(lambda: "The node is away" in caplog.text)
            store.away = False
            await until(lambda: bool(store.told))
            assert store.told == [{model}]
            store.away = True
            files.add(store.put(b"a later one").digest)
    assert "Could not publish the latest models" in caplog.text
    assert store.told == [{model}]
    store.close()


async def test_the_last_model_is_published_when_the_peer_ends_during_an_earlier_upload() -> None:
    uploading, ended = trio.Event(), trio.Event()

    class SlowPublisher(Publisher):
        def publish(self, files: Collection[Digest]) -> None:
            trio.from_thread.run_sync(uploading.set)
            trio.from_thread.run(ended.wait, trio_token=token)  # With a token, the wait is not cancelled.
            super().publish(files)

    token = trio.lowlevel.current_trio_token()
    with closing(SlowPublisher()) as store:
        head = earlier = store.put(b"an earlier model").digest
        async with keep_publishing_files_to_ipfs(store, lambda: {head}, trio.Event):
            await uploading.wait()
            head = store.put(b"the last model").digest
            ended.set()
        assert store.told == [{earlier}, {head}]


@pytest.mark.parametrize("is_back", [True, False])
async def test_a_node_that_failed_is_tried_once_more_when_the_peer_ends(
    is_back: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(Publisher()) as store:
        head, store.away = store.put(b"the last model").digest, True
        async with keep_publishing_files_to_ipfs(store, lambda: {head}, trio.Event):
            await support.until(lambda: "The node is away" in caplog.text)
            store.away = not is_back
        assert store.told == ([{head}] if is_back else [])
        assert ("Could not publish the latest models" in caplog.text) != is_back
