"""TLS sockets: interoperability, timeouts and misbehaving peers."""

import gc
import socket
import ssl
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.content.exchange import tls
from swarmp2p.dataplane.content.exchange.tls import PinnedCertificates, SecureSocket, TlsError
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate
from tests.dataplane.content.tls import LOCAL
from tests.dataplane.content.wire import pattern

MINE, OTHER = Key.from_seed("mine"), Key.from_seed("other")
LONG = 600.0


class Ends:
    """A TCP connection, before the handshake, between two members that pin each other's certificates."""

    def __init__(self) -> None:
        self.certificate, self.chain = create_member_tls_certificate(MINE.secret)
        self.others_certificate, self.others_chain = create_member_tls_certificate(OTHER.secret)
        self.pins, self.others = PinnedCertificates(self.chain), PinnedCertificates(self.others_chain)
        self.pins.pin(OTHER.address, self.others_certificate)
        self.others.pin(MINE.address, self.certificate)
        with socket.create_server((LOCAL, 0)) as server:
            self.raw = socket.create_connection(server.getsockname())
            self.other_raw, _ = server.accept()

    def close(self) -> None:
        self.raw.close()
        self.other_raw.close()

    @contextmanager
    def secured(self) -> Iterator[tuple[SecureSocket, SecureSocket]]:
        """Both ends after the handshake."""
        served: list[SecureSocket] = []
        thread = threading.Thread(
            target=lambda: served.append(self.others.wrap_socket(self.other_raw, server=True, timeout=LONG))
        )
        thread.start()
        with self.pins.wrap_socket(self.raw, server=False, timeout=LONG) as mine:
            thread.join()
            with served[0] as other:
                yield mine, other

    def in_memory(self) -> tuple[ssl.SSLObject, ssl.MemoryBIO, ssl.MemoryBIO]:
        """Return a standard library TLS client with its incoming and outgoing BIOs."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(cadata=self.certificate)
        with tempfile.NamedTemporaryFile() as file:
            file.write(self.others_chain)
            file.flush()
            context.load_cert_chain(file.name)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        return context.wrap_bio(incoming, outgoing), incoming, outgoing


@pytest.fixture(params=["in C", "in Python"])
def ends(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ends]:
    """Run the test with both the C and the Python receive loop."""
    if request.param == "in Python":
        monkeypatch.setattr(tls, "_read_available_bytes", tls._read_available_python)
    elif tls._receiving is None:
        pytest.skip("not built")
    both = Ends()
    yield both
    both.close()


def shake_hands(ends: Ends, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> SecureSocket:
    """Perform the server side of a handshake with the standard library's client."""
    served: list[SecureSocket] = []
    thread = threading.Thread(target=lambda: served.append(ends.pins.wrap_socket(ends.raw, server=True, timeout=LONG)))
    thread.start()
    while True:
        try:
            tls.do_handshake()
            break
        except ssl.SSLWantReadError:
            ends.other_raw.sendall(outgoing.read())
            incoming.write(ends.other_raw.recv(65_536))
    ends.other_raw.sendall(outgoing.read())
    thread.join()
    return served[0]


def test_data_arrives_intact_with_any_read_size(ends: Ends) -> None:
    data = pattern(1_000_003)
    with ends.secured() as (mine, other):
        assert (mine.certificate, other.certificate) == (ends.others_certificate, ends.certificate)

        def send() -> None:
            mine.send_all(data, LONG)
            mine.send_all(b"", LONG)
            mine.abort()

        thread = threading.Thread(target=send)
        thread.start()
        first = other.receive(LONG)
        rest = bytearray(len(data) - len(first))
        assert other.fill(memoryview(rest)[:7], LONG) == 7
        assert other.fill(memoryview(rest)[7:], LONG) == len(rest) - 7
        thread.join()
        assert first + bytes(rest) == data
        assert other.receive(LONG) == b""
        assert other.fill(memoryview(bytearray(1)), LONG) == 0


def test_fill_returns_available_data_once_the_minimum_is_reached(ends: Ends) -> None:
    data = pattern(200_000)
    with ends.secured() as (mine, other):
        mine.send_all(data, LONG)
        got, at = memoryview(bytearray(len(data) + 1)), 0
        while at < len(data):
            came = other.fill(got[at:], LONG, 1)
            assert came > 0
            at += came
        assert got[:at] == data
        assert other.fill(got[:0], LONG) == other.fill(got, LONG, 0) == 0
        with pytest.raises(TimeoutError):
            other.fill(got, 0.01, 1)


def test_data_before_a_corrupt_record_is_delivered_before_the_error(ends: Ends) -> None:
    tls, incoming, outgoing = ends.in_memory()
    with shake_hands(ends, tls, incoming, outgoing) as mine:
        tls.write(b"good")
        said = outgoing.read() + b"\x17\x03\x03\x00\x20" + bytes(32)  # the last record is not valid ciphertext
        ends.other_raw.sendall(said)
        ends.raw.setblocking(True)
        assert ends.raw.recv(len(said), socket.MSG_PEEK | socket.MSG_WAITALL) == said  # all of it has arrived
        ends.raw.setblocking(False)
        view = memoryview(bytearray(8))
        assert (mine.fill(view, LONG, 4), bytes(view[:4])) == (4, b"good")
        with pytest.raises(ConnectionError):
            mine.fill(view, LONG)


def test_c_receive_rejects_an_offset_outside_the_buffer() -> None:
    if tls._receiving is None:
        pytest.skip("not built")
    for at in (-1, 3):
        with pytest.raises(ValueError, match="no place"):
            tls._receiving.receive(tls._SSL_READ_FUNCTION_POINTER, 1, memoryview(bytearray(2)), at)


def test_data_sent_with_the_more_flag_arrives_without_a_further_write(ends: Ends) -> None:
    with ends.secured() as (mine, other):
        for data in (b"a head", bytes(2**20)):
            mine.send_all(data, LONG, more=True)
            assert other.fill(memoryview(bytearray(len(data))), LONG) == len(data)


def test_socket_interoperates_with_the_ssl_module(ends: Ends) -> None:
    tls, incoming, outgoing = ends.in_memory()
    with shake_hands(ends, tls, incoming, outgoing) as mine:
        assert mine.certificate == ends.others_certificate
        tls.write(b"question")
        ends.other_raw.sendall(outgoing.read())
        assert mine.receive(LONG) == b"question"
        mine.send_all(b"answer", LONG)
        answer = b""
        while not answer:
            incoming.write(ends.other_raw.recv(65_536))
            try:
                answer = tls.read()
            except ssl.SSLWantReadError:  # a session ticket
                continue
        assert answer == b"answer"


def test_fill_times_out_on_a_trickled_record(ends: Ends) -> None:
    tls, incoming, outgoing = ends.in_memory()
    with shake_hands(ends, tls, incoming, outgoing) as mine:
        tls.write(bytes(16_000))
        record, over = outgoing.read(), threading.Event()

        def trickle() -> None:
            for at in range(len(record)):
                ends.other_raw.sendall(record[at : at + 1])
                if over.wait(0.01):  # 160 s for all of it
                    break

        thread = threading.Thread(target=trickle)
        thread.start()
        with pytest.raises(TimeoutError):
            mine.fill(memoryview(bytearray(16_000)), 0.2)
        over.set()
        thread.join()


def test_handshake_with_a_silent_peer_times_out(ends: Ends) -> None:
    with pytest.raises(TimeoutError):
        ends.pins.wrap_socket(ends.raw, server=True, timeout=0.05)


def test_handshake_fails_on_plaintext(ends: Ends) -> None:
    ends.other_raw.sendall(b"GET / HTTP/1.1\r\n\r\n")
    ends.other_raw.shutdown(socket.SHUT_WR)
    with pytest.raises(TlsError):
        ends.pins.wrap_socket(ends.raw, server=True, timeout=LONG)


def test_send_times_out_if_the_peer_does_not_read(ends: Ends) -> None:
    with ends.secured() as (mine, _), pytest.raises(TimeoutError):
        mine.send_all(bytes(2**24), 0.2)


def test_broken_connection_does_not_affect_another_in_the_same_thread(ends: Ends) -> None:
    """OpenSSL has one error queue per thread, and attributes leftover errors to the next call."""
    another = Ends()
    with ends.secured() as (mine, other), another.secured() as (next_, others):
        other.abort()
        other.close()

        def send_for_ever() -> None:
            while True:
                mine.send_all(bytes(100_000), LONG)

        with pytest.raises(ConnectionError):
            send_for_ever()
        thread = threading.Thread(target=lambda: others.send_all(b"still here", LONG))
        with pytest.raises(TimeoutError):
            next_.fill(memoryview(bytearray(1)), 0.01)
        thread.start()
        assert next_.receive(LONG) == b"still here"
        thread.join()
    another.close()


def test_close_wakes_a_reader_in_another_thread(ends: Ends) -> None:
    with ends.secured() as (mine, other):
        begun, got = threading.Event(), []

        def wait() -> None:
            begun.set()
            try:
                got.append(other.receive(LONG))
            except ConnectionError:  # closed before it had begun to wait
                got.append(b"")

        thread = threading.Thread(target=wait)
        thread.start()
        begun.wait()
        other.close()
        thread.join()
        assert got == [b""]
        with pytest.raises(ConnectionError, match="closed"):
            other.receive(LONG)
        with pytest.raises(ConnectionError):
            mine.send_all(bytes(2**20), LONG)


def test_abort_resets_the_connection_so_that_the_peer_cannot_send(ends: Ends) -> None:
    """After a graceful close, a sender with a full TCP window could stay blocked for a minute."""
    with ends.secured() as (mine, other):
        other.send_all(b"hello", LONG)
        assert mine.receive(LONG) == b"hello"  # unread data would cause a reset even without abort()
        mine.abort()
        mine.close()
        with pytest.raises(ConnectionError):
            other.send_all(b"not a byte", LONG)


def test_collecting_a_traceback_cycle_after_a_failed_fill_does_not_crash(ends: Ends) -> None:
    """CPython crashes if it collects a memoryview in a cycle while its buffer is still exported."""
    with ends.secured() as (mine, _):
        held: list[object] = []
        view = memoryview(bytearray(10))
        try:
            mine.fill(view, 0.0)
        except TimeoutError as error:
            held += [error, held]
        del held, view
        gc.collect()
