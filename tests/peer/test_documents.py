"""The store of documents: who gets what and when, and what a faulty member cannot do."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.core.errors import MessageRefused
from swarmp2p.peer import documents
from swarmp2p.peer.documents import DocumentStore, DocumentType, content_id
from swarmp2p.testing.memory_network import open_memory_network
from tests.peer.documents_support import push, request

KEYS = {name: Key.from_seed(f"documents {name}") for name in ("ann", "bob", "cy")}
ANN, BOB, CY = (key.address for key in KEYS.values())


class Notes(DocumentType):
    """Texts for all members, except that one which starts with "secret" is only for Ann and Bob."""

    def __init__(self, name="notes", max_bytes=2000):
        self.name = name
        self.max_bytes = max_bytes
        self.held = {}
        self.arrivals = []
        self.is_disk_full = False

    def put(self, text):
        self.held[content_id(text)] = text
        return content_id(text)

    @property
    def texts(self):
        return {*self.held.values()}

    def ids(self):
        return self.held.keys()

    def is_for(self, id_, member):
        return member != CY or not self.held[id_].startswith(b"secret")

    async def read(self, id_):
        return self.held[id_]

    async def add(self, data, sender):
        self.arrivals.append(data)
        if data.startswith(b"forged"):
            raise MessageRefused("The note is forged.")
        if self.is_disk_full:
            raise OSError(28, "No space left on device")
        self.put(data)


@pytest.fixture
def traffic(monkeypatch):
    """The sender, the receiver, the request and the answer of each completed stream."""
    sent = []
    send = documents.send_request_and_read_response

    async def record(host, member, protocol, data, limit):
        answer = await send(host, member, protocol, data, limit)
        sent.append((host.address, member, data, answer))
        return answer

    monkeypatch.setattr(documents, "send_request_and_read_response", record)
    return sent


async def no_session(member):
    pass


@asynccontextmanager
async def run_store(host, *kinds):
    store = DocumentStore(host, no_session)
    for kind in kinds:
        store.register(kind)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.run, nursery)
        yield store
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_hosts(*, is_chain=False):
    """Yield the hosts of Ann, Bob and Cy. In a chain, Ann and Cy are connected only to Bob."""
    async with (
        open_memory_network() as network,
        network.open_host(KEYS["ann"].secret) as ann,
        network.open_host(KEYS["bob"].secret) as bob,
        network.open_host(KEYS["cy"].secret) as cy,
    ):
        bob.know([*ann.multiaddrs(), *cy.multiaddrs()])
        if not is_chain:
            ann.know(cy.multiaddrs())
        yield ann, bob, cy


@pytest.mark.integration
@pytest.mark.parametrize("max_bytes", [100, 2000])
async def test_a_document_passes_through_neighbors_at_once_and_then_all_are_quiet(autojump_clock, traffic, max_bytes):
    ann, bob, cy = (Notes(max_bytes=max_bytes) for _ in range(3))
    async with (
        open_hosts(is_chain=True) as hosts,
        run_store(hosts[0], ann) as store,
        run_store(hosts[1], bob),
        run_store(hosts[2], cy),
    ):
        await trio.sleep(10.5)
        traffic.clear()
        id_ = ann.put(b"hello")
        assert not store.is_synced(ann)
        store.wake()
        await trio.sleep(0.1)  # The next poll is later.
        assert (ann.arrivals, bob.arrivals, cy.arrivals) == ([], [b"hello"], [b"hello"])
        assert store.is_synced(ann)
        assert store.has_delivered(ann, id_, BOB)
        await trio.sleep(2000)
        requests = 1 if max_bytes == 100 else 2
        assert Counter(each[:2] for each in traffic) == {(ANN, BOB): requests, (BOB, CY): requests}


async def test_others_learn_nothing_of_a_private_document(autojump_clock, traffic):
    async def traffic_with_cy(*texts):
        traffic.clear()
        ann, bob = Notes(), Notes()
        for text in texts:
            ann.put(text)
        async with open_hosts() as hosts, run_store(hosts[0], ann), run_store(hosts[1], bob):
            await trio.sleep(10)
            async with run_store(hosts[2], Notes()):
                await trio.sleep(100)
                guess = await request(hosts[2], ANN, "notes", {"offer": [content_id(b"secret")]})
        assert bob.texts == {*texts}
        return {each[2:] for each in traffic if CY in each[:2]}, guess

    assert await traffic_with_cy(b"secret") == await traffic_with_cy()
    assert await traffic_with_cy(b"public") != await traffic_with_cy()


async def test_a_member_that_restarts_unnoticed_with_an_old_backup_catches_up(autojump_clock):
    ann = Notes()
    ann.put(b"first")
    async with open_hosts() as hosts, run_store(hosts[0], ann):
        async with run_store(hosts[1], Notes()):
            await trio.sleep(100)
        restored = Notes()
        async with run_store(hosts[1], restored) as store:
            await store.caught_up(restored).wait()
            assert restored.texts == {b"first"}


async def test_a_member_has_caught_up_with_one_that_has_nothing(autojump_clock):
    ann = Notes()
    ann.put(b"first")
    bob = Notes()
    bob.is_disk_full = True
    async with open_hosts() as hosts, run_store(hosts[0], ann) as store, run_store(hosts[1], bob) as failing:
        await store.caught_up(ann).wait()
        await trio.sleep(100)
        assert not failing.caught_up(bob).is_set()


async def test_only_documents_that_could_not_be_stored_are_sent_again(autojump_clock):
    ann, bob, other_at_ann, other_at_bob = Notes(), Notes(), Notes("other"), Notes("other")
    async with (
        open_hosts() as hosts,
        run_store(hosts[0], ann, other_at_ann) as store,
        run_store(hosts[1], bob, other_at_bob),
    ):
        await trio.sleep(10)
        ann.put(b"forged")
        await trio.sleep(100)
        assert bob.arrivals == [b"forged"]
        bob.is_disk_full = True
        ann.put(b"good")
        await trio.sleep(600)
        assert store.is_unresponsive(ann, BOB)
        assert bob.arrivals.count(b"good") < 20
        other_at_ann.put(b"unaffected")
        await trio.sleep(documents.POLL_INTERVAL + 0.1)
        assert other_at_bob.texts == {b"unaffected"}
        bob.is_disk_full = False
        await trio.sleep(documents.MAX_DELIVERY_RETRY_DELAY + 1)
        assert bob.texts == {b"good"}
        assert not store.is_unresponsive(ann, BOB)


async def test_a_type_is_exchanged_only_once_both_members_have_it(autojump_clock):
    ann, bob = Notes(), Notes()
    bob.label = "version 2"
    ann.put(b"first")
    async with open_hosts() as hosts, run_store(hosts[0], ann) as store, run_store(hosts[1], Notes("other")) as late:
        await trio.sleep(100)
        assert (store.label_of(ann, BOB), store.is_synced(ann)) == (None, True)
        late.register(bob)
        await late.caught_up(bob).wait()
        assert (bob.texts, store.label_of(ann, BOB)) == ({b"first"}, "version 2")


async def test_many_large_documents_arrive_in_several_pushes(autojump_clock):
    ann, bob = Notes(max_bytes=5 << 20), Notes(max_bytes=5 << 20)
    for letter, megabytes in ((b"a", 3), (b"b", 5), (b"c", 3)):
        ann.put(letter * (megabytes << 20))
    async with open_hosts() as hosts, run_store(hosts[0], ann), run_store(hosts[1], bob) as store:
        await store.caught_up(bob).wait()
        assert bob.held == ann.held


async def test_malformed_and_oversized_requests_are_not_answered(autojump_clock):
    ann = Notes(max_bytes=10)
    async with open_hosts() as hosts, run_store(hosts[0], ann):
        for header, body in [
            ([], b""),
            ({}, b""),
            ({"offer": [1]}, b""),
            ({"sizes": {"a": 11}}, b"x" * 11),
            ({"sizes": {"a": 3}}, b"xx"),
            ({"sizes": {"a": -1, "b": 3}}, b"xx"),
            ({"sizes": ["a"]}, b""),
        ]:
            assert await request(hosts[1], ANN, "notes", header, body) is None
        assert ann.arrivals == []
        assert await push(hosts[1], ANN, "notes", b"x" * 10) == {"wanted": []}
        assert ann.texts == {b"x" * 10}
