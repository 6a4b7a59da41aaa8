"""Access control at a member's TLS port."""

import contextlib
import logging
import socket

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.content.exchange import PinnedCertificates, ServerLimits
from swarmp2p.dataplane.content.exchange.tls import SecureSocket, TlsError
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate
from tests.dataplane.content.tls import LOCAL, Join, Member


def test_certificate_identifies_only_its_owner() -> None:
    key = Key.from_seed("a")
    certificate, _ = create_member_tls_certificate(key.secret)
    assert account_from_certificate(certificate) == key.address
    other, _ = create_member_tls_certificate(Key.from_seed("b").secret)
    assert account_from_certificate(other) != key.address
    for at in range(0, len(certificate), 7):
        bent = certificate[:at] + bytes([certificate[at] ^ 1]) + certificate[at + 1 :]
        assert account_from_certificate(bent) in (None, key.address)
    assert account_from_certificate(b"") is None


def dial(member: Member, chain: bytes, trusts: bytes) -> bytes:
    """Send a request with this certificate and return the response. Raises if the handshake fails."""
    pins = PinnedCertificates(chain)
    pins.pin(member.address, trusts)
    raw = socket.create_connection((LOCAL, member.listener.port), 5)
    with pins.wrap_socket(raw, server=False, timeout=600) as secure:
        secure.send_all(b"GET /swarmp2p/1/" + bytes(64).replace(b"\0", b"0") + b"/held HTTP/1.1\r\nHost: x\r\n\r\n", 10)
        return secure.receive(10)


@pytest.mark.enforces("Only members receive model updates")
def test_only_members_with_pinned_certificates_can_connect(join: Join) -> None:
    origin = join("origin")
    friend, stranger = Key.from_seed("friend"), Key.from_seed("stranger")
    certificate, chain = create_member_tls_certificate(friend.secret)
    origin.pins.pin(friend.address, certificate)
    assert dial(origin, chain, origin.certificate).startswith(b"HTTP/1.1 404")
    _, another = create_member_tls_certificate(friend.secret)  # same key, but not the pinned certificate
    for refused in (another, create_member_tls_certificate(stranger.secret)[1]):
        with pytest.raises(OSError, match=r"(?i)unknown ca|alert|reset|EOF"):
            dial(origin, refused, origin.certificate)
    with pytest.raises(TlsError, match="certificate verify failed"):
        dial(origin, chain, certificate)  # the client also rejects an unpinned server


@pytest.mark.enforces("Only members receive model updates")
def test_certificate_needs_no_greeting_if_a_current_member_has_signed_it(join):
    origin = join("origin")
    origin.pins.identify = account_from_certificate
    friend, former, stranger = map(Key.from_seed, ("friend", "former", "stranger"))
    chains = {key.address: create_member_tls_certificate(key.secret)[1] for key in (friend, former, stranger)}
    origin.pins.retain({friend.address, former.address})
    for key in friend, former:
        assert dial(origin, chains[key.address], origin.certificate).startswith(b"HTTP/1.1 404")
    origin.pins.retain({friend.address})
    for key in former, stranger:
        with pytest.raises(OSError, match=r"(?i)unknown ca|alert|reset|EOF"):
            dial(origin, chains[key.address], origin.certificate)


def test_members_with_identical_certificate_subjects_can_all_connect(join: Join) -> None:
    origin = join("origin")
    chains = []
    for number in range(5):
        friend = Key.from_seed(f"friend {number}")
        certificate, chain = create_member_tls_certificate(friend.secret)
        origin.pins.pin(friend.address, certificate)
        chains.append(chain)
    for chain in chains:
        assert dial(origin, chain, origin.certificate).startswith(b"HTTP/1.1 404")


@pytest.mark.enforces("Only members receive model updates")
def test_removed_member_is_disconnected(join: Join) -> None:
    origin = join("origin")
    friend = Key.from_seed("friend")
    certificate, chain = create_member_tls_certificate(friend.secret)
    origin.pins.pin(friend.address, certificate)
    pins = PinnedCertificates(chain)
    pins.pin(origin.address, origin.certificate)
    raw = socket.create_connection((LOCAL, origin.listener.port), 5)
    with pins.wrap_socket(raw, server=False, timeout=600) as secure:
        secure.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", 10)
        assert secure.receive(10).startswith(b"HTTP/1.1 400")
        origin.pins.retain([])
        origin.listener.retain(frozenset())
        with contextlib.suppress(OSError):
            assert secure.receive(10) == b""
    with pytest.raises(OSError, match=r"(?i)unknown ca|alert|reset|EOF"):
        dial(origin, chain, origin.certificate)


def test_connections_beyond_the_per_peer_limit_are_closed(join: Join) -> None:
    origin = join("origin", limits=ServerLimits(connections_per_peer=2))
    friend = Key.from_seed("friend")
    certificate, chain = create_member_tls_certificate(friend.secret)
    origin.pins.pin(friend.address, certificate)
    pins = PinnedCertificates(chain)
    pins.pin(origin.address, origin.certificate)

    def connect() -> SecureSocket:
        raw = socket.create_connection((LOCAL, origin.listener.port), 5)
        return pins.wrap_socket(raw, server=False, timeout=600)

    def answers(secure: SecureSocket) -> bool:
        with contextlib.suppress(OSError):
            secure.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", 10)
            return secure.receive(10).startswith(b"HTTP/1.1 400")
        return False

    held = [connect(), connect()]
    assert all(answers(each) for each in held)
    with connect() as third:
        assert not answers(third)
    assert all(answers(each) for each in held)
    held.pop().close()
    # The listener notices a closed connection asynchronously.
    for _ in range(1000):
        with connect() as third:
            if answers(third):
                break
    else:
        pytest.fail("the place of a closed connection is not given to another")
    held.pop().close()


def test_silent_and_non_tls_clients_do_not_block_members(join: Join, caplog: pytest.LogCaptureFixture) -> None:
    origin = join("origin")
    friend = Key.from_seed("friend")
    certificate, chain = create_member_tls_certificate(friend.secret)
    origin.pins.pin(friend.address, certificate)
    silent = socket.create_connection((LOCAL, origin.listener.port), 5)
    with socket.create_connection((LOCAL, origin.listener.port), 5) as noisy:
        noisy.sendall(b"GET / HTTP/1.1\r\n\r\n" * 100)
        with contextlib.suppress(OSError):
            while noisy.recv(1000):
                continue
    with caplog.at_level(logging.WARNING):
        assert dial(origin, chain, origin.certificate).startswith(b"HTTP/1.1 404")
    assert not caplog.records
    silent.close()
