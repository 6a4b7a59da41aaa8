"""The method allowlist, validation and rate limits of the RPC proxy."""

import json
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.relay import rpc_proxy
from swarmp2p.dataplane.relay.rpc_proxy import (
    MAX_BATCH_SIZE,
    MAX_FAUCET_ACCOUNTS_PER_MEMBER,
    MAX_PENDING_REQUESTS,
    MAX_REQUEST_BYTES,
    MEMBER_REQUEST_BURST_SIZE,
    MEMBER_REQUESTS_PER_SECOND,
    RpcProxy,
)

pytestmark = pytest.mark.usefixtures("capped")

ALICE, BOB = Key.from_seed("alice").address, Key.from_seed("bob").address


class Node:
    """A fake chain node that records requests and returns the method name as the result."""

    def __init__(self) -> None:
        self.came: list[Any] = []
        self.result: Any = ...
        self.free = trio.Event()
        self.free.set()

    async def __call__(self, body: bytes) -> tuple[int, bytes]:
        asked = json.loads(body)
        self.came.append(asked)
        await self.free.wait()
        answers = [self.answer(each) for each in (asked if isinstance(asked, list) else [asked])]
        return 200, json.dumps(answers if isinstance(asked, list) else answers[0]).encode()

    def answer(self, asked: Any) -> Any:
        return {"id": asked["id"], "result": asked["method"] if self.result is ... else self.result}


def call(method: str = "eth_blockNumber", *params: Any, id_: Any = 1) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": id_, "method": method, "params": list(params)}


async def ask(requests: RpcProxy, asked: Any, who: bytes = ALICE) -> tuple[int, Any]:
    status, headers, body = await requests.answer(
        who, asked if isinstance(asked, bytes) else json.dumps(asked).encode()
    )
    assert headers["content-type"] == "application/json"
    return status, json.loads(body)


async def test_only_allowlisted_methods_are_forwarded() -> None:
    node = Node()
    requests = RpcProxy(node)
    assert await ask(requests, call()) == (200, {"id": 1, "result": "eth_blockNumber"})
    for method in ("eth_sendTransaction", "anvil_setBalance", "debug_setHead", "eth_accounts"):
        status, answer = await ask(requests, call(method))
        assert (status, answer["error"]["code"]) == (200, -32601)
    batch = [
        call(id_=1),
        call("admin_peers", id_=2),
        call("eth_call", {}, "latest", id_=3),
        call("swarm_faucet", id_=4),
    ]
    status, answers = await ask(requests, batch)
    assert {each["id"]: each.get("result") for each in answers} == {
        1: "eth_blockNumber",
        2: None,
        3: "eth_call",
        4: None,
    }
    assert node.came == [call(), [batch[0], batch[2]]]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"{", 400),
        (b'"eth_blockNumber"', 400),
        (b"[" * 100_000, 400),
        (b" " * (MAX_REQUEST_BYTES + 1), 413),
        (b"[]", 413),
        (json.dumps((MAX_BATCH_SIZE + 1) * [call()]).encode(), 413),
        (b'{"method": "eth_blockNumber", "params": []}', 200),
        (b'{"id": 1, "method": "eth_blockNumber", "params": {}}', 200),
        (b"[1]", 200),
    ],
)
async def test_malformed_or_oversized_request_is_rejected(body: bytes, status: int) -> None:
    node = Node()
    found, answer = await ask(RpcProxy(node), body)
    assert found == status
    assert (answer[0] if isinstance(answer, list) else answer)["error"]["message"]
    assert not node.came


async def test_requests_are_rate_limited_per_member(autojump_clock: MockClock) -> None:
    requests = RpcProxy(Node())
    batch = [call(id_=number) for number in range(100)]
    for _ in range(MEMBER_REQUEST_BURST_SIZE // 100):
        assert (await ask(requests, batch))[0] == 200
    status, headers, _ = await requests.answer(ALICE, json.dumps(batch).encode())
    assert (status, headers["retry-after"]) == (429, str(round(100 / MEMBER_REQUESTS_PER_SECOND)))
    assert (await ask(requests, call(), BOB))[0] == 200
    await trio.sleep(100 / MEMBER_REQUESTS_PER_SECOND)
    assert (await ask(requests, batch))[0] == 200
    assert (await ask(requests, call()))[0] == 429


async def test_pending_requests_of_a_member_are_limited() -> None:
    node = Node()
    node.free = trio.Event()
    requests = RpcProxy(node)
    async with trio.open_nursery() as nursery:
        for _ in range(MAX_PENDING_REQUESTS):
            nursery.start_soon(ask, requests, call("swarm_waitForBlock", 1, 20))
        await wait_all_tasks_blocked()
        assert (await ask(requests, call()))[0] == 429
        node.free.set()
    assert (await ask(requests, call()))[0] == 200


async def test_faucet_funds_each_account_once_and_limits_accounts_per_member() -> None:
    node = Node()
    requests = RpcProxy(node)

    async def fund(account: str, who: bytes = ALICE) -> bool:
        return "result" in (await ask(requests, call("swarm_faucet", account), who))[1]

    node.result = None  # the account needs no funds
    assert await fund("0xa1")
    node.result = "0xhash"
    assert await fund("0xa1")
    assert not await fund("0xA1")
    assert not await fund("0xa1", BOB)
    assert [await fund(f"0xb{number}", BOB) for number in range(MAX_FAUCET_ACCOUNTS_PER_MEMBER + 1)] == [
        *MAX_FAUCET_ACCOUNTS_PER_MEMBER * [True],
        False,
    ]


async def test_date_header_carries_the_chain_time() -> None:
    _, headers, _ = await RpcProxy(Node(), lambda: 1_800_000_000.0).answer(ALICE, json.dumps(call()).encode())
    assert headers["date"] == "Fri, 15 Jan 2027 08:00:00 GMT"


@pytest.mark.parametrize(
    ("answer", "status"), [(rpc_proxy.NOT_A_MEMBER_RESPONSE, 403), (rpc_proxy.REQUEST_TOO_LARGE_RESPONSE, 413)]
)
def test_rejections_include_an_error_message(answer: rpc_proxy.HttpResponse, status: int) -> None:
    assert answer[0] == status
    assert json.loads(answer[2])["error"]["message"]


@pytest.mark.parametrize(
    "keys",
    [
        '"method":"eth_chainId","Method":"admin_peers"',
        '"method":"admin_peers","method":"eth_chainId"',
        '"method":"eth_chainId","param\\u017f":["other"],"ID":2,"jsonrpc":"1.0"',
    ],
)
@pytest.mark.parametrize("wrapping", ["%s", "[%s]"])
async def test_only_the_checked_keys_reach_the_node(keys: str, wrapping: str) -> None:
    forwarded = []

    async def node(body: bytes) -> tuple[int, bytes]:
        forwarded.append(body.decode())
        return 200, b"[]"

    await ask(RpcProxy(node), (wrapping % f'{{"id":1,"params":[],{keys}}}').encode())
    assert forwarded == [wrapping % '{"jsonrpc":"2.0","id":1,"method":"eth_chainId","params":[]}']


@pytest.mark.parametrize("params", ["[1,NaN]", "[1,1e999]", "[" * 1500 + "]" * 1500])
async def test_unserializable_parameters_are_rejected(params: str) -> None:
    node = Node()
    status, _ = await ask(RpcProxy(node), f'{{"id":1,"method":"swarm_waitForBlock","params":{params}}}'.encode())
    assert (status, node.came) == (400, [])
