"""Every client names the cause when a proxy refuses it, and none repeats a refused password."""

import socket
import socketserver
import ssl
import threading
import time
from contextlib import AsyncExitStack, closing, suppress

import httpx
import pytest
import trio

from swarmp2p.common import http_proxies
from swarmp2p.common.http_client import ProxyAwareTransport
from swarmp2p.common.http_proxies import ProxyConfigError, open_proxy_tunnel
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable, ConfigError, PeerUnreachable, StoreUnreachable, SwarmError
from swarmp2p.dataplane.content.kubo import KuboApi
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.network.interface import NetworkStatus
from swarmp2p.peer.connections.transfers import open_tls_connection_manager
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.ticket_server import MEMBERSHIP_OFFER_ROUTE
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket
from swarmp2p.peer.status.connectivity import explain_unreachable_members
from swarmp2p.project.diagnostics.route_probes import probe_member
from tests.common.http_client_support import clean_http_environment  # noqa: F401
from tests.own_authority import make_authority

NAME, OWN, OTHER = "member.example", Key.from_seed("own"), Key.from_seed("other")
MULTIADDR = f"/dns/{NAME}/tcp/4001/p2p/{OTHER.peer_id}"
TUNNEL = b"HTTP/1.1 200 Connection established\r\n\r\n"


def refusal(status, *challenges):
    headers = "".join(f"Proxy-Authenticate: {each}\r\n" for each in challenges)
    return f"HTTP/1.1 {status} No\r\n{headers}Content-Length: 0\r\nConnection: close\r\n\r\n".encode()


class MockProxy(socketserver.ThreadingTCPServer):
    """A proxy that sends `response` to every request. With `tls` set, it then ends TLS itself and sends `inner_response`."""

    daemon_threads = True
    response, tls, inner_response = b"", None, b""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.heads = []
        self.url = f"http://someone:hunter2@127.0.0.1:{self.server_address[1]}"

    def finish_request(self, request, client_address):
        with suppress(OSError):
            self.heads.append(request.recv(65536))
            request.sendall(self.response)
            if self.tls is not None:
                with self.tls.wrap_socket(request, server_side=True) as opened:
                    opened.recv(65536)
                    opened.sendall(self.inner_response)
                    while self.inner_response and opened.recv(65536):
                        pass

    @property
    def logins(self):
        return sum(b"proxy-authorization" in head.lower() for head in self.heads)


@pytest.fixture
def proxy(monkeypatch, clean_http_environment):  # noqa: F811
    look_up = socket.getaddrinfo

    def loopback_only(host, *more, **named):
        if host not in ("127.0.0.1", b"127.0.0.1"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *more, **named)

    monkeypatch.setattr(socket, "getaddrinfo", loopback_only)
    monkeypatch.setattr(http_proxies, "_login_states_by_proxy", {})
    with MockProxy() as server:
        monkeypatch.setenv("ALL_PROXY", server.url)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def inspect_tls(proxy, folder):
    authority, certificate = make_authority(folder)
    proxy.response, proxy.tls = TUNNEL, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    proxy.tls.load_cert_chain(certificate)
    return authority


async def peer_report():
    async with open_host(OWN.secret) as host, open_tls_connection_manager(host, OWN.secret):
        host.know([MULTIADDR])
        while not host.status().targets[0].tried:
            await trio.sleep(0.01)
        return " ".join(explain_unreachable_members(host.status(), [OTHER.address]))


async def check_report():
    target = await probe_member(Dialer(OWN.secret, proxy_use="first"), OTHER.address, [MULTIADDR])
    assert not target.connected
    return " ".join(explain_unreachable_members(NetworkStatus((), frozenset(), (target,), 0, 0), [OTHER.address]))


async def ticket_error():
    async with AsyncExitStack() as stack:
        client = TicketClient(
            IssuedInvitationTicket("south", 1.0, 1).ticket("heart", OTHER, [(NAME, 4001)]), OWN, stack
        )
        with pytest.raises(SwarmError) as caught:
            await client.ask(MEMBERSHIP_OFFER_ROUTE)
    return caught.value


async def chain_error(node=MULTIADDR):
    async with RpcClient([node], key=OWN) as rpc:
        with pytest.raises(ChainUnreachable) as caught:
            await rpc.block_number()
    return caught.value


async def http_chain_error():
    return await chain_error(f"http://{NAME}:8545")


async def kubo_error(suffix=""):
    with closing(KuboApi(f"/dns/{NAME}/tcp/5001{suffix}")) as kubo, pytest.raises(StoreUnreachable) as caught:
        await trio.to_thread.run_sync(kubo.check_version)
    return caught.value


async def https_kubo_error():
    return await kubo_error("/https")


MEMBER_CLIENTS = [peer_report, check_report, ticket_error, chain_error]
ALL_CLIENTS = [*MEMBER_CLIENTS, http_chain_error, kubo_error, https_kubo_error]


@pytest.mark.parametrize("first", ALL_CLIENTS)
async def test_a_password_that_one_client_saw_refused_is_not_sent_again(proxy, first):
    proxy.response = refusal(407, 'Basic realm="a, NTLM", charset="UTF-8"', "NTLM")
    for client in (first, check_report, ticket_error, kubo_error):
        report = str(await client())
        assert "The proxy refused the password" in report
        assert "hunter2" not in report
    assert proxy.logins == 1


async def test_simultaneous_first_requests_cause_one_failed_login(proxy, monkeypatch):
    monkeypatch.setattr(http_proxies, "_PROXY_PASSWORD_VERDICT_WAIT_SECONDS", 60)
    proxy.response = refusal(407, "Basic")
    async with trio.open_nursery() as nursery:
        for client in ALL_CLIENTS * 2:
            nursery.start_soon(client)
    assert proxy.logins == 1
    assert isinstance(await ticket_error(), ConfigError)


@pytest.mark.usefixtures("capped")
def test_a_corrected_password_works_at_once_and_the_old_one_is_tried_after_the_pause(proxy, monkeypatch):
    proxy.response = refusal(407, "Basic")
    with pytest.raises(ProxyConfigError):
        open_proxy_tunnel(proxy.url, NAME, 443, 20)
    proxy.response = TUNNEL
    open_proxy_tunnel(proxy.url.replace("hunter2", "correct"), NAME, 443, 20).close()
    with pytest.raises(ProxyConfigError):
        open_proxy_tunnel(f"{proxy.url}/", NAME, 443, 20)
    later = time.monotonic() + http_proxies.LOGIN_RETRY_DELAY
    monkeypatch.setattr(time, "monotonic", lambda: later)
    open_proxy_tunnel(proxy.url, NAME, 443, 20).close()
    assert proxy.logins == 3


async def test_a_server_inside_the_tunnel_cannot_suspend_the_login(proxy, tmp_path):
    context = ssl.create_default_context(cafile=inspect_tls(proxy, tmp_path))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.check_hostname, proxy.inner_response = False, refusal(407, "Basic")
    async with httpx.AsyncClient(transport=ProxyAwareTransport(context), trust_env=False) as client:
        for _ in range(2):
            assert (await client.get(f"https://{NAME}")).status_code == 407
    assert proxy.logins == 2


async def test_windows_authentication_is_named(proxy):
    proxy.response = refusal(407, "Negotiate", "NTLM")
    for client in ALL_CLIENTS:
        report = str(await client())
        assert "accepts only Negotiate or NTLM" in report
        assert "px or cntlm" in report
    assert proxy.logins == 1
    assert isinstance(await ticket_error(), ConfigError)
    proxy.response = refusal(407, "NTLM", "Basic")
    assert "now offers Basic authentication" in await check_report()
    assert "The proxy refused the password" in await check_report()
    assert proxy.logins == 2


async def test_a_forbidden_port_is_named(proxy):
    proxy.response = refusal(403)
    for client in MEMBER_CLIENTS:
        report = str(await client())
        assert f"{NAME}:4001. If the host can be reached without the proxy, add it to `NO_PROXY`" in report
    error = await ticket_error()
    assert isinstance(error, PeerUnreachable)
    assert error.hint.startswith("The proxy denied the connection")


@pytest.mark.parametrize("block_page", [b"", refusal(503)], ids=["hangs up", "shows a page"])
async def test_tls_inspection_is_named(proxy, tmp_path, block_page):
    inspect_tls(proxy, tmp_path)
    proxy.inner_response = block_page
    for client in MEMBER_CLIENTS:
        report = str(await client())
        assert "issuer is 'Hospital CA'" in report
        assert f"{NAME}:4001 from TLS inspection" in report
        assert "older swarmp2p release" not in report


@pytest.mark.parametrize("scheme", ["https", "socks5"])
async def test_an_unsupported_kind_of_proxy_is_named(proxy, scheme, monkeypatch):
    monkeypatch.setenv("ALL_PROXY", proxy.url.replace("http", scheme))
    for client in (peer_report, check_report):
        report = await client()
        assert f"{scheme}:// proxies are not supported" in report
        assert "set `HTTPS_PROXY` to an http:// proxy" in report


async def test_an_ipv6_address_has_brackets(proxy):
    proxy.response = refusal(403)
    with pytest.raises(ConnectionRefusedError):
        await trio.to_thread.run_sync(open_proxy_tunnel, proxy.url, "2001:db8::7", 443, 20)
    await chain_error("https://[2001:db8::7]")
    assert len(proxy.heads) > 1
    for head in proxy.heads:
        assert head.startswith(b"CONNECT [2001:db8::7]:443 HTTP/1.1\r\nHost: [2001:db8::7]:443\r\n")
