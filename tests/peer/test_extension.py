"""Extensions: what they get from a peer, what they can refuse, and how long they last."""

from contextlib import AsyncExitStack, asynccontextmanager

import numpy as np
import pytest
import trio

from examples.own_protocol.notice_board import NoticeBoard
from interop.support.counting_learner import CountingLearner
from swarmp2p import ConfigError
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.errors import LearnerFailed, PeerUnreachable
from swarmp2p.peer.extension import DocumentType, content_id
from swarmp2p.peer.options import PeerOptions
from tests.control.terms.manifest_support import MINIMAL
from tests.peer.documents_support import push
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes
from tests.quick_swarm import open_quick_swarm

UNITS = {"attachments": ["units=mmol/L"]}


class Counter:
    weight = 1

    def __init__(self):
        self.count = np.zeros(1, np.float32)

    def train(self, interval):
        self.count += 1

    def evaluate(self):
        return None

    def get_weights(self):
        return {"count": self.count}

    def set_weights(self, weights):
        self.count = np.array(weights["count"])


class Recorder:
    """An extension that keeps each `Swarm`, and hands it to `on_start`."""

    def __init__(self, on_start=lambda swarm: None):
        self.swarms = []
        self._on_start = on_start

    def start(self, swarm):
        self.swarms.append(swarm)
        self._on_start(swarm)


def open_swarm(*names, **options):
    return open_quick_swarm(Counter().get_weights(), names, rounds=2, **options)


@pytest.mark.integration
async def test_a_check_keeps_an_update_at_its_site():
    async with open_swarm("ann", draft=UNITS) as swarm:
        with pytest.raises(LearnerFailed, match="measures in mg/dL, but the swarm in mmol/L"):
            async with swarm.peer("ann", Counter(), extensions=[NoticeBoard("mg/dL", print)]) as peer:
                await peer.run()
        assert swarm.chain.model.merged_rounds == 0
        async with swarm.peer("ann", Counter(), extensions=[NoticeBoard("mmol/L", print)]) as peer:
            assert (await peer.run()).rounds == 2


@pytest.mark.integration
async def test_a_guard_delays_work_and_sees_each_kind():
    may_train = trio.Event()
    kinds = []

    @asynccontextmanager
    async def guard(work):
        if work.kind == "train":
            await may_train.wait()
        yield
        kinds.append(work.kind)

    learner = Counter()
    extension = Recorder(lambda swarm: swarm.guard_work(guard))
    async with open_swarm("ann") as swarm, swarm.peer("ann", learner, extensions=[extension]) as peer:
        await trio.sleep(30)
        assert (kinds, learner.count) == (["apply"], 0)
        may_train.set()
        await peer.run()
    assert {"apply", "train"} <= {*kinds} <= {"apply", "train", "submit"}


@pytest.mark.integration
async def test_only_documents_that_a_member_has_signed_for_their_purpose_arrive():
    arrived = []
    ann, bob = NoticeBoard("", lambda author, text: arrived.append((author, text))), NoticeBoard("", lambda *_: None)
    async with (
        open_swarm("ann", "bob") as swarm,
        swarm.peer("ann", None, extensions=[ann]),
        swarm.peer("bob", None, extensions=[bob]),
    ):
        await bob.swarm.documents.caught_up(bob.notes).wait()
        host = swarm.network.hosts[bob.swarm.address]
        for document in (
            b"short",
            bob.swarm.sign("another purpose", b"hello") + b"hello",
            bob.swarm.sign("board.notes", b"hello") + b"altered",
            bob.swarm.sign("board.notes", b"hello") + b"hello",
        ):
            await push(host, ann.swarm.address, "board.notes", document)
    assert arrived == [("bob", "hello")]


@pytest.mark.integration
async def test_a_request_fails_with_one_error(caplog):
    async def repeat(request, member):
        return 2 * request

    ann, bob = Recorder(lambda swarm: swarm.serve("repeat", repeat)), Recorder()
    async with (
        open_swarm("ann", "bob") as swarm,
        swarm.peer("ann", None, extensions=[ann]),
        swarm.peer("bob", None, extensions=[bob]),
    ):
        (server,), (client,) = ann.swarms, bob.swarms
        await swarm.network.hosts[client.address].wait_connected([server.address])
        assert await client.request(server.address, "repeat", b"ab", max_bytes=4) == b"abab"
        for member, name in ((server.address, "repeat"), (server.address, "unknown"), (bytes(20), "repeat")):
            with pytest.raises(PeerUnreachable):
                await client.request(member, name, b"abc", max_bytes=4)
        with pytest.raises(PeerUnreachable, match="does not serve the protocol `unknown`"):
            await client.request(server.address, "unknown", b"")
        with pytest.raises(ConfigError, match="Invalid value for `member`"):
            await client.request("ann", "repeat", b"")
        server.serve("not-async", lambda request, member: request)
        assert [await client.request(server.address, "not-async", b"ab") for _ in range(2)] == [b"", b""]
        assert caplog.text.count("Could not answer the request `not-async`") == 1
        with pytest.raises(ConfigError, match="Invalid name"):
            server.serve("../documents", repeat)
        board = NoticeBoard("", print)
        board.start(server)
        board.notes.name = "proposals"
        with pytest.raises(ConfigError, match="Two types of documents"):
            server.documents.register(board.notes)


class Letters(DocumentType):
    """Documents that each consist of the address of their only recipient."""

    name = "letters"

    def __init__(self):
        self.held = {}
        self.has_arrived = trio.Event()

    def start(self, swarm):
        self.swarm = swarm
        swarm.documents.register(self)

    def ids(self):
        return self.held.keys()

    def is_for(self, id_, member):
        return self.held[id_] == member

    def distant_recipients(self):
        return self.swarm.online() & {*self.held.values()}

    async def read(self, id_):
        return self.held[id_]

    async def add(self, data, sender):
        self.held[content_id(data)] = data
        self.has_arrived.set()


@pytest.mark.integration
@real_peers
async def test_in_a_sparse_swarm_notes_reach_all_and_a_letter_only_its_distant_recipient():
    names = [f"site{number}" for number in range(8)]
    send, arrivals = trio.open_memory_channel(len(names))
    boards = {name: NoticeBoard("", lambda *_, name=name: send.send_nowait(name)) for name in names}
    letters = {name: Letters() for name in names}
    async with open_swarm(*names, real_layers=True) as swarm, AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(swarm.peer(name, None, extensions=[boards[name], letters[name]]))
        await boards[names[-1]].notes.post("hello")
        assert {await arrivals.receive() for _ in names} == {*names}

        def find_distant():
            pairs = (
                (each, member)
                for each in letters.values()
                for member in each.swarm.online() - each.swarm.documents.partners(each)
            )
            return next(pairs, None)

        while (distant := find_distant()) is None:
            await trio.sleep(0.1)
        author, address = distant
        (recipient,) = (each for each in letters.values() if each.swarm.address == address)
        await author.add(address, author.swarm.address)
        await recipient.has_arrived.wait()
    assert {each for each in letters.values() if each.held} == {author, recipient}


@pytest.mark.integration
@real_peers
def test_an_extension_starts_again_in_the_next_contract_and_its_tasks_end(tmp_path):
    ended = []

    async def run(swarm):
        try:
            await trio.sleep_forever()
        finally:
            ended.append(swarm)

    learner = CountingLearner(2, limit=1)
    extension = Recorder(lambda swarm: swarm.start_soon(run, swarm))
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=1), members=2, rounds=None, draft=UNITS)
        homes.join("south", learner, founder.ticket("south"), extensions=[extension])
        homes.wait_for(1, "founder", "south")
        founder.close()
        learner.limit = 2
        homes.create(CountingLearner(1, limit=2), experiment="second", start_from="default")
        homes.wait_for(2, "founder", "south")
        first, second = extension.swarms
        assert ended == [first]
    assert first.terms.contract != second.terms.contract
    assert [swarm.attachment("units") for swarm in ended] == ["mmol/L", "mmol/L"]
    assert second.attachment("unit") is None


class AsyncStart:
    async def start(self, swarm):
        pass


@pytest.mark.parametrize("extensions", [Recorder(), [Recorder], [print], [AsyncStart()], None])
def test_invalid_extensions_are_refused(extensions):
    with pytest.raises(ConfigError, match="`extensions`"):
        PeerOptions(learner=None, extensions=extensions)


@pytest.mark.parametrize("value", ['["units"]', '["a=1", "a=2"]', '["a=1\\n2"]', '["A=1"]', "[]", '"a=1"'])
def test_invalid_attachments_are_refused(value):
    with pytest.raises(ConfigError, match="attachments"):
        parse_manifest(f"attachments = {value}\n{MINIMAL}")
