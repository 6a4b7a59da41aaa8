"""The embedded chain's HTTP server: conformance, malformed input and crash recovery."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
import trio.testing
from eth_account import Account
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.embedded import server
from swarmp2p.control.devchain.embedded.server import MAX_BODY_BYTES, serve_chain
from swarmp2p.core.errors import ConfigError, HomeLocked, PortInUse
from swarmp2p.testing.chain_checks import COUNTER_CREATION_CODE, check_chain
from tests.control.devchain.chain_server_support import chain

CHAIN_ID = 31415


@pytest.mark.integration
async def test_embedded_chain_passes_the_conformance_check(tmp_path: Path) -> None:
    async with chain(tmp_path) as endpoint:
        await check_chain(endpoint.url, endpoint.chain_id)


@pytest.mark.integration
async def test_clock_follows_an_injected_wall_and_never_goes_back(tmp_path: Path) -> None:
    now = [1_800_000_000.5]
    async with chain(tmp_path, clock=lambda: now[0]) as endpoint, RpcClient([endpoint.url]) as rpc:

        async def stamp() -> int:
            await rpc.call("swarm_faucet", "0x" + Key.generate().address.hex())
            return int((await rpc.call("eth_getBlockByNumber", "latest", False))["timestamp"], 16)

        assert await stamp() == 1_800_000_000
        assert await stamp() == 1_800_000_000
        now[0] += 100
        assert await stamp() == 1_800_000_100
        now[0] -= 50
        assert await stamp() == 1_800_000_100


@pytest.mark.integration
async def test_pending_call_uses_the_next_blocks_timestamp(tmp_path: Path) -> None:
    # Runtime: return TIMESTAMP; eth_call sees the latest block's, "pending" the wall's.
    now = [1_800_000_000.0]
    async with chain(tmp_path, clock=lambda: now[0]) as endpoint, RpcClient([endpoint.url]) as rpc:
        key = Key.generate()
        await fund(rpc, key.address)
        now[0] += 10
        code = "0x6009600c60003960096000f3" + "4260005260206000f3"
        raw = Account.from_key(key.secret).sign_transaction(
            {"nonce": 0, "gas": 100_000, "gasPrice": 10**10, "value": 0, "data": code, "chainId": CHAIN_ID}
        )
        hash_ = await rpc.call("eth_sendRawTransaction", "0x" + bytes(raw.raw_transaction).hex())
        contract = (await rpc.call("eth_getTransactionReceipt", hash_))["contractAddress"]
        now[0] += 10
        assert int(await rpc.call("eth_call", {"to": contract}, "latest"), 16) == 1_800_000_010
        assert int(await rpc.call("eth_call", {"to": contract}, "pending"), 16) == 1_800_000_020


@pytest.mark.integration
async def test_new_block_wakes_all_long_polls(tmp_path: Path) -> None:
    async with chain(tmp_path) as endpoint, RpcClient([endpoint.url]) as rpc:
        seen: list[int] = []

        async def wait() -> None:
            seen.append(await rpc.wait_for_block(0, 3600))

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(wait)
            await rpc.call("swarm_faucet", "0x" + "11" * 20)
        assert seen == [1, 1, 1]
        assert await rpc.wait_for_block(5, 0.05) == 1


@pytest.mark.integration
async def test_restart_keeps_blocks_balances_and_receipts(tmp_path: Path) -> None:
    key = Key.generate()
    async with chain(tmp_path) as endpoint, RpcClient([endpoint.url]) as rpc:
        await fund(rpc, key.address)
        before = await rpc.call("eth_getBlockByNumber", "latest", True)
    async with chain(tmp_path) as endpoint, RpcClient([endpoint.url]) as rpc:
        assert await rpc.call("eth_getBlockByNumber", "latest", True) == before
        assert not await fund(rpc, key.address)
        hash_ = before["transactions"][0]["hash"]
        assert (await rpc.call("eth_getTransactionReceipt", hash_))["status"] == "0x1"


SERVER = """
import functools, sys, trio
from swarmp2p.control.devchain.embedded.server import serve_chain
async def main():
    async with trio.open_nursery() as nursery:
        serve = functools.partial(serve_chain, port=0, folder=sys.argv[1])
        endpoint = await nursery.start(serve)
        print(endpoint.url, flush=True)
trio.run(main)
"""


def _start_process(folder: Path) -> tuple[subprocess.Popen[str], str]:
    root = Path(__file__).parents[3]
    process = subprocess.Popen(
        [sys.executable, "-c", SERVER, str(folder)], stdout=subprocess.PIPE, text=True, cwd=root,
        env={**os.environ, "PYTHONPATH": str(root)},
    )  # fmt: skip
    assert process.stdout is not None
    url = process.stdout.readline().strip()
    assert url.startswith("http"), "the chain process did not start"
    return process, url


def _end(process: subprocess.Popen[str]) -> None:
    process.send_signal(signal.SIGKILL)
    process.wait()
    assert process.stdout is not None
    process.stdout.close()


@pytest.mark.integration
@pytest.mark.real_start
async def test_sigkill_under_load_loses_no_acknowledged_block(tmp_path: Path) -> None:
    process, url = await trio.to_thread.run_sync(_start_process, tmp_path)
    account = Account.create()
    acknowledged: list[str] = []
    try:
        async with RpcClient([url]) as rpc:
            await fund(rpc, bytes.fromhex(account.address[2:]))

            async def send_many() -> None:
                for nonce in range(10_000):
                    raw = account.sign_transaction(
                        {
                            "nonce": nonce,
                            "gas": 100_000,
                            "gasPrice": 10**10,
                            "value": 0,
                            "data": COUNTER_CREATION_CODE,
                            "chainId": CHAIN_ID,
                        }
                    ).raw_transaction
                    acknowledged.append(await rpc.call("eth_sendRawTransaction", "0x" + bytes(raw).hex()))
                    if len(acknowledged) == 25:
                        enough.set()

            enough = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_many)
                await enough.wait()
                process.send_signal(signal.SIGKILL)
                nursery.cancel_scope.cancel()
    finally:
        _end(process)
    process, url = await trio.to_thread.run_sync(_start_process, tmp_path)
    try:
        async with RpcClient([url]) as rpc:
            for hash_ in acknowledged:
                assert (await rpc.call("eth_getTransactionReceipt", hash_))["status"] == "0x1"
            nonce = int(await rpc.call("eth_getTransactionCount", account.address, "latest"), 16)
            assert nonce >= len(acknowledged)
            raw = account.sign_transaction(
                {
                    "nonce": nonce,
                    "gas": 100_000,
                    "gasPrice": 10**10,
                    "value": 0,
                    "data": COUNTER_CREATION_CODE,
                    "chainId": CHAIN_ID,
                }
            ).raw_transaction
            assert await rpc.call("eth_sendRawTransaction", "0x" + bytes(raw).hex())
    finally:
        _end(process)


@pytest.mark.integration
async def test_refuses_a_second_process_another_id_and_a_taken_port(tmp_path: Path) -> None:
    async with chain(tmp_path / "a") as endpoint:
        with pytest.raises(HomeLocked, match="Another process"):
            await serve_chain(port=0, folder=tmp_path / "a")
        port = int(endpoint.url.rsplit(":", 1)[1])
        with pytest.raises(PortInUse, match=str(port)):
            await serve_chain(port=port, folder=tmp_path / "b")
    with pytest.raises(ConfigError, match="31415"):
        await serve_chain(port=0, folder=tmp_path / "a", chain_id=5)
    (tmp_path / "c").mkdir()
    (tmp_path / "c" / "chain.sqlite").write_bytes(b"this is no database, but it is long enough to look like one" * 40)
    with pytest.raises(ConfigError, match=r"chain\.sqlite is damaged"):
        await serve_chain(port=0, folder=tmp_path / "c")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("content", "headers", "status"),
    [
        (b"{", {}, 400),
        (b"[" * 100_000, {}, 400),
        (b"[]," * 30_000, {}, 400),
        (b"\xff\xfe", {}, 400),
        (b"{}", {"content-type": "text/plain"}, 415),
        (b"{}", {"host": "evil.example"}, 403),
        (b"{}", {"host": ""}, 403),
    ],
)
async def test_invalid_http_requests_get_error_statuses(
    chain_url: str, content: bytes, headers: dict[str, str], status: int
) -> None:
    async with httpx.AsyncClient(trust_env=False) as client:
        response = await client.post(
            chain_url, content=content, headers={"content-type": "application/json", **headers}
        )
        assert response.status_code == status
        assert (await client.get(chain_url)).status_code == 405
        answer = await client.post(chain_url, json={"jsonrpc": "2.0", "id": 7, "method": "eth_chainId"})
        assert answer.json() == {"jsonrpc": "2.0", "id": 7, "result": hex(CHAIN_ID)}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("head", "status"),
    [
        (f"content-length: {MAX_BODY_BYTES + 1}", 413),
        ("content-length: x", 400),
        ("transfer-encoding: gzip", 501),
        ("x: " + "y" * 200_000, 431),
    ],
)
@pytest.mark.usefixtures("capped")
async def test_invalid_headers_are_rejected_before_the_body(chain_url: str, head: str, status: int) -> None:
    async with await trio.open_tcp_stream("127.0.0.1", int(chain_url.rsplit(":", 1)[1])) as stream:
        text = f"POST / HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n{head}\r\n\r\n"
        await stream.send_all(text.encode())
        answer = await stream.receive_some(4096)
    assert answer.startswith(f"HTTP/1.1 {status} ".encode())


@pytest.mark.integration
@pytest.mark.parametrize(
    ("method", "params", "code"),
    [
        ("eth_nothing", [], -32601),
        ("eth_getBalance", [], -32602),
        ("eth_getBalance", ["0x12"], -32602),
        ("eth_getBalance", ["0x" + "zz" * 20], -32602),
        ("eth_call", [{"to": "0x12"}, "latest"], -32602),
        ("eth_call", [{}, "never"], -32602),
        ("eth_call", [[]], -32602),
        ("eth_getBlockByNumber", [3.5], -32602),
        ("eth_getLogs", [{"topics": 5}], -32602),
        ("eth_getLogs", ["x"], -32602),
        ("eth_getBalance", ["0x" + "11" * 20, "0xffff"], -32000),
        ("eth_sendRawTransaction", [7], -32602),
        ("swarm_waitForBlock", [0, 1e9], -32602),
        ("swarm_waitForBlock", [True, 1], -32602),
        ("swarm_faucet", [None], -32602),
    ],
)
async def test_invalid_parameters_get_json_rpc_error_codes(
    chain_url: str, method: str, params: list[Any], code: int
) -> None:
    async with RpcClient([chain_url]) as rpc:
        with pytest.raises(JsonRpcResponseError) as caught:
            await rpc.call(method, *params)
        assert caught.value.code == code


@pytest.mark.integration
async def test_batches_and_notifications(chain_url: str) -> None:
    async with httpx.AsyncClient(trust_env=False) as client:

        async def post(body: Any) -> httpx.Response:
            return await client.post(chain_url, json=body)

        ask = {"jsonrpc": "2.0", "method": "eth_chainId"}
        answers = (await post([{**ask, "id": 1}, ask, 5, {**ask, "id": "b"}])).json()
        assert [answer.get("id") for answer in answers] == [1, None, "b"]
        assert answers[1]["error"]["code"] == -32600
        assert (await post(ask)).status_code == 204
        assert (await post([])).json()["error"]["code"] == -32600
        assert (await post([{**ask, "id": 1}] * 101)).json()["error"]["code"] == -32600
        assert (await post({**ask, "id": {}})).json()["error"]["code"] == -32600


class Clients:
    """Connects to a server that allows two connections and responds once `lets_go` is set."""

    def __init__(self, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(server, "MAX_CONNECTIONS", 2)
        self.lets_go = trio.Event()
        self.lets_go.set()
        self._server = server._JsonRpcHttpServer(self, {"localhost"})  # type: ignore[arg-type]
        self._nursery = nursery

    async def dispatch(self, request: Any) -> Any:
        await self.lets_go.wait()
        return request

    def retry_after(self, request):
        return 0

    def connect(self) -> trio.StapledStream[Any, Any]:
        client, server_end = trio.testing.memory_stream_pair()
        self._nursery.start_soon(self._server.serve, server_end)
        return client


async def send_request(client: trio.StapledStream[Any, Any]) -> bytes:
    """Return the response, or b"" if the connection is closed."""
    try:
        await client.send_all(b"POST / HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n")
        await client.send_all(b"content-length: 2\r\n\r\n{}")
    except trio.BrokenResourceError:
        return b""
    return bytes(await client.receive_some(4096))


@pytest.mark.usefixtures("capped")
async def test_new_connection_evicts_the_longest_idle_one(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = Clients(nursery, monkeypatch)
    one, two = clients.connect(), clients.connect()
    for client in (one, two, one):
        assert (await send_request(client)).startswith(b"HTTP/1.1 200")
        await trio.testing.wait_all_tasks_blocked()
    three = clients.connect()
    assert (await send_request(three)).startswith(b"HTTP/1.1 200")
    assert await send_request(two) == b""
    assert (await send_request(one)).startswith(b"HTTP/1.1 200")


@pytest.mark.usefixtures("capped")
async def test_new_connection_gets_503_when_all_are_busy(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = Clients(nursery, monkeypatch)
    clients.lets_go = trio.Event()
    answers: list[bytes] = []

    async def ask() -> None:
        answers.append(await send_request(clients.connect()))

    async with trio.open_nursery() as asking:
        for _ in range(2):
            asking.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        assert (await send_request(clients.connect())).startswith(b"HTTP/1.1 503")
        clients.lets_go.set()
    assert [answer[:12] for answer in answers] == [b"HTTP/1.1 200"] * 2
    assert (await send_request(clients.connect())).startswith(b"HTTP/1.1 200")


@pytest.mark.integration
@given(
    st.one_of(st.binary(max_size=300), st.text(max_size=100).map(lambda text: b"POST / HTTP/1.1\r\n" + text.encode()))
)
@settings(max_examples=60, suppress_health_check=list(HealthCheck))
def test_random_bytes_get_a_4xx_or_a_closed_connection(garbage: bytes) -> None:
    trio.run(_garbage, garbage)


async def _garbage(garbage: bytes) -> None:
    class Methods:
        async def dispatch(self, request: Any) -> Any:
            return {"jsonrpc": "2.0", "id": 1, "result": request}

    client, server_end = trio.testing.memory_stream_pair()
    serving = server._JsonRpcHttpServer(Methods(), {"localhost"})  # type: ignore[arg-type]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serving.serve, server_end)
        await client.send_all(garbage)
        await client.send_eof()
        answer = b""
        while chunk := await client.receive_some(4096):
            answer += chunk
        assert answer == b"" or answer.startswith(b"HTTP/1.1 4")
    assert serving._open_connections == 0
