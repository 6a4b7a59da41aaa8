"""`KuboStore` publishes content to a real Kubo node and withdraws it again."""

import math
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import ipfshttpclient
import pytest

from interop.support.cid_sizes import COUNT, files
from interop.support.cli_runner import LIMIT
from interop.support.kubo_node import KuboNode, kubo_node, needs_kubo
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content import kubo
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.content.partial_files import HashedChunkRange, StoredFileMetadata
from swarmp2p.dataplane.content.unixfs import cid, hash_bytes
from tests.dataplane.content.fake_kubo import check_kubo
from tests.dataplane.content.wire import pattern
from tests.long_runs import long_cases

pytestmark = needs_kubo

SEED = 1
SIZE = 5 * CHUNK_SIZE + 77
PROFILE = ("--cid-version=1", "--raw-leaves", "--chunker=size-262144", "--max-file-links=174", "-Q")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KuboNode]:
    with kubo_node(tmp_path_factory.mktemp("kubo") / "repo") as running:
        yield running


@pytest.fixture(autouse=True)
def disable_block_removal_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubo, "MAX_SECONDS_PER_BLOCK_REMOVAL", math.inf)


@pytest.fixture
def store(node: KuboNode, tmp_path: Path) -> Iterator[KuboStore]:
    opened = KuboStore(tmp_path / "content", node.api)
    yield opened
    opened.publish(())
    withdraw_all(opened)
    opened.close()


def withdraw_all(store: KuboStore) -> None:
    while store.withdraw():
        pass


def pinned(node: KuboNode) -> dict[str, str]:
    """CIDs and names of the node's recursive pins, as its own command line lists them."""
    lines = [line.split() for line in node("pin", "ls", "--type=recursive", "--names").splitlines()]
    return {text: " ".join(name) for text, _, *name in lines}


def local_blocks(node: KuboNode) -> set[str]:
    return set(node("refs", "local").split())


def test_real_kubo_passes_the_same_checks_as_the_fake(node: KuboNode) -> None:
    check_kubo(node.api)


def test_published_content_is_pinned_and_readable_with_ipfs(node: KuboNode, store: KuboStore) -> None:
    before = local_blocks(node)
    model, update = pattern(SIZE, 11), pattern(SIZE, 12)
    text, _ = (str(cid(store.put(data).digest, SIZE)) for data in (model, update))
    assert local_blocks(node) == before
    store.publish({hash_bytes(model).digest})
    assert pinned(node)[text] == "swarmp2p"
    assert node.raw("cat", text) == model
    assert node("add", "--only-hash", *PROFILE, data=model) == text
    assert len(local_blocks(node) - before) == 7, "six chunks and their root"


def test_withdrawal_keeps_content_that_others_pinned(node: KuboNode, store: KuboStore) -> None:
    mine, shared = pattern(SIZE, 2), pattern(2 * CHUNK_SIZE, 2) + b"the end is another"
    before = local_blocks(node)
    theirs = node("add", *PROFILE, "--pin-name=user", data=shared)
    files = {store.put(data).digest for data in (mine, shared)}
    store.publish(files)
    assert pinned(node)[theirs] == "user"
    store.publish(())
    withdraw_all(store)
    assert pinned(node)[theirs] == "user"
    assert node.raw("cat", theirs) == shared
    assert len(local_blocks(node) - before) == 5, "its chunks and root, and a block of 100 bytes that `ipfs add` leaves"
    node("pin", "rm", theirs)
    node("repo", "gc")
    assert local_blocks(node) <= before


def test_content_added_by_an_earlier_release_is_withdrawn(node: KuboNode, tmp_path: Path) -> None:
    """That release added every complete file, including updates, and kept a record of each."""
    data, before = pattern(SIZE, 4), local_blocks(node)
    hashed = hash_bytes(data)
    text = node("add", *PROFILE, "--pin-name=swarmp2p", data=data)
    (tmp_path / "kubo").mkdir()
    record = StoredFileMetadata(SIZE, (HashedChunkRange(hashed.digest, 0, hashed.leaf_list),))
    (tmp_path / "kubo" / hashed.digest.hex()).write_bytes(record.encode())
    store = KuboStore(tmp_path, node.api)
    assert store.path(hashed.digest).read_bytes() == data
    store.publish(())
    withdraw_all(store)
    store.close()
    assert text not in pinned(node)
    (left,) = local_blocks(node) - before
    assert len(node.raw("block", "get", left)) < 200, "what `ipfs add` leaves; it names the CID, as the chain does"


@pytest.mark.parametrize("large", [1, *long_cases([12])])
def test_cids_match_kubo_for_random_file_sizes(node: KuboNode, tmp_path: Path, large: int) -> None:
    file = tmp_path / "file"
    count = 0
    with ipfshttpclient.Client(node.api, timeout=LIMIT) as client:
        for data in files(SEED, large):
            file.write_bytes(data)
            made = client.add(file, only_hash=True, cid_version=1, raw_leaves=True, chunker="size-262144", pin=False)
            assert made["Hash"] == str(cid(hash_bytes(data).digest, len(data))), f"{len(data)} bytes"
            count += 1
    assert count == COUNT
    assert node("add", "--only-hash", *PROFILE, file) == str(cid(hash_bytes(data).digest, len(data)))


@pytest.mark.parametrize("how", [signal.SIGKILL, *long_cases([signal.SIGTERM])])
def test_publish_waits_for_a_restarting_node(tmp_path: Path, how: signal.Signals) -> None:
    with kubo_node(tmp_path / "repo") as own:
        store = KuboStore(tmp_path / "content", own.api, patience=LIMIT)
        first, second = (store.put(pattern(SIZE, seed)).digest for seed in (6, 7))
        store.publish({first})
        own.stop(how)
        user = threading.Thread(target=store.publish, args=({first, second},))
        user.start()
        own.start()
        user.join()
        assert {str(cid(digest, SIZE)) for digest in (first, second)} <= pinned(own).keys()
        store.close()


def test_cids_do_not_depend_on_the_import_settings_of_the_node(tmp_path: Path) -> None:
    """Users choose import profiles, and Kubo's own defaults change."""
    other = KuboNode(tmp_path / "repo")
    other.configure("Import.CidVersion", 1)
    other.configure("Import.UnixFSRawLeaves", False)
    other.configure("Import.UnixFSChunker", "size-1048576")
    other.configure("Import.UnixFSFileMaxLinks", 1024)
    other.configure("Import.HashFunction", "sha2-512")
    other.start()
    try:
        data = pattern(180 * CHUNK_SIZE)
        text = str(cid(hash_bytes(data).digest, len(data)))
        assert other("add", "--only-hash", "-Q", data=data) != text, "it would"
        store = KuboStore(tmp_path / "content", other.api)
        store.publish({store.put(data).digest})
        assert pinned(other)[text] == "swarmp2p"
        store.close()
    finally:
        other.stop()


WRITER = """
import sys
sys.path.insert(0, {root!r})
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.core.types import CHUNK_SIZE
from tests.dataplane.content.wire import pattern
store = KuboStore({folder!r}, {api!r})
for seed in range({first}, {first} + 1000):
    digest = store.put(pattern(2 * CHUNK_SIZE + seed, seed)).digest
    store.publish([digest])
    print(digest.hex(), flush=True)
    store.collect([digest])
    store.withdraw()
"""


@pytest.mark.parametrize("kills", [2, *long_cases([5])])
def test_killed_peer_leaves_no_untracked_blocks_in_kubo(node: KuboNode, tmp_path: Path, kills: int) -> None:
    chance = random.Random(SEED)
    names = {"root": str(Path(__file__).parents[2]), "folder": str(tmp_path), "api": node.api}
    before = local_blocks(node)
    for attempt in range(kills):
        code = WRITER.format(first=1000 * attempt, **names)
        writer = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
        assert writer.stdout is not None
        with writer.stdout as said:
            last = [said.readline().strip() for _ in range(chance.randint(1, 12))][-1]
            threading.Event().wait(chance.random() / 20)  # somewhere within the next file
            writer.kill()
            last = [last, *said.read().split()][-1]
        writer.wait()
        store = KuboStore(tmp_path, node.api)
        digest = bytes.fromhex(last)
        assert hash_bytes(store.read(digest)).digest == digest
        store.publish(())
        withdraw_all(store)
        store.close()
        assert local_blocks(node) <= before
