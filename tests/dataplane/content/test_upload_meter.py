"""The measurement of the upload rate from transfers that their receivers confirm."""

import queue
from contextlib import closing

import pytest
import trio

from swarmp2p.dataplane.content.exchange import Fetcher, tls_server
from swarmp2p.dataplane.content.exchange.messages import OutgoingRequest, RequestKind
from swarmp2p.dataplane.content.exchange.upload_meter import Transfer, UploadMeter, is_on_local_network
from tests.dataplane.content.stored_file import DATA
from tests.dataplane.content.tls import Nowhere

MB = 1_000_000


def measure(distant=(), local=(), meter=None, size=MB, **options):
    meter = meter or UploadMeter()
    for number, times in enumerate([*local, *distant]):
        meter.record(bytes([number]) * 20, Transfer(*times, size), is_local=number < len(local))
    return meter.take_rate(**options)


def test_simultaneous_transfers_add_up_and_pauses_do_not_count():
    assert measure([(0, 4)] * 4) == measure([(0, 1), (10, 11), (20, 21)]) == MB


def test_neither_one_fast_nor_one_slow_receiver_decides():
    assert measure([(0, 0.01), (0, 2), (0, 10)]) == MB


def test_local_receivers_count_only_in_a_swarm_without_others():
    meter = UploadMeter()
    assert measure(local=[(0, 0.25)], meter=meter) == 4 * MB
    assert measure([(0, 1)], local=[(0, 0.01)] * 3, meter=meter) == MB
    assert measure(local=[(0, 0.01)], meter=meter) is None
    assert all(map(is_on_local_network, ["192.168.1.3", "::ffff:10.0.0.1", "fe80::1%eth0"]))
    assert not is_on_local_network("198.51.100.1")


def test_a_busy_moment_does_not_hide_a_fast_link():
    meter = UploadMeter()
    for number in range(3):
        meter.record(bytes([number]) * 20, Transfer(5, 15, MB), is_local=False)
    assert measure([(0, 0.25)] * 3, meter=meter) == 8 * MB


@pytest.mark.parametrize(("seconds", "counted"), [(0.3, 0.1), (2, 1), (9, 8)])
def test_slow_receivers_explain_a_short_delay_but_not_a_slow_link(seconds, counted):
    assert measure([(0, seconds)] * 4, has_slow_receivers=True) == pytest.approx(4 * MB / counted)


def test_a_burst_is_no_measurement():
    assert measure([(0, 0.001)], size=100_000) is None


@pytest.fixture
def served(join, monkeypatch):
    monkeypatch.setattr(tls_server, "is_remote_connection", lambda sock: True)
    source, receiver = join("source"), join("receiver")
    with closing(receiver.links_to(source)) as links:
        yield source, receiver, links


@pytest.mark.parametrize("compresses", [False, True])
async def test_receiver_confirms_each_whole_transfer(served, compresses):
    source, receiver, links = served
    transfers = queue.SimpleQueue()
    source.listener.upload_meter.record = lambda member, transfer, is_local: transfers.put(transfer)
    fetcher = Fetcher(receiver.store, Nowhere(source), direct=links)
    fetcher.should_compress = lambda: compresses
    for file in map(source.put, (DATA, DATA[::-1])):
        await fetcher.fetch_file(file.digest, file.size)
        transfer = await trio.to_thread.run_sync(transfers.get, abandon_on_cancel=True)
        assert 0 < transfer.size < len(DATA) if compresses else transfer.size == len(DATA)


async def test_client_of_an_earlier_release_gets_no_unknown_header(served):
    source, _, links = served
    request = OutgoingRequest(source.put(DATA).digest, RequestKind.CHUNKS, range(1))

    async def ask(pipe):
        await pipe.send(request.head, 60)
        return await pipe.read_head(2048, 60)

    connection = await links.connect(source.address)
    assert (await connection.run(ask)).endswith(b"Content-Range: chunks 0-0/5\r\n\r\n")
    await connection.release(reusable=False)
