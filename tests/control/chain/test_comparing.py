"""Quorum reads across RPC proxies tolerate proxies that lie, lag or do not respond."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import httpx
import pytest
import trio
from trio.testing import MockClock

from swarmp2p.control.chain.endpoint import RpcEndpoint, build_json_rpc_request
from swarmp2p.control.chain.json_rpc import Json, JsonRpcResponseError
from swarmp2p.control.chain.rpc import QuorumNodeGroup
from swarmp2p.core.errors import ChainUnreachable
from tests.control.chain.fake_node import node

CALL = {"to": "0xc0"}


@dataclass
class Member:
    """An RPC proxy for a chain whose state at block n is 0x100 + n."""

    height: int = 10
    grows_to: int = 0
    lie: Callable[[dict[str, Any], Any], Any] = lambda _, truth: truth
    asked: list[str] = field(default_factory=list)

    def __call__(self, _: str, body: dict[str, Any]) -> Any:
        self.asked.append(body["method"])
        self.height = max(self.height, min(self.height + 1, self.grows_to))
        return self.lie(body, self.truth(body["method"], body["params"]))

    def truth(self, method: str, params: list[Any]) -> Any:
        match method:
            case "eth_blockNumber":
                return hex(self.height)
            case "eth_call":
                number = self.height if params[1] == "latest" else int(params[1], 16)
                return (
                    hex(0x100 + number)
                    if number <= self.height
                    else JsonRpcResponseError("", -32000, "header not found", b"")
                )
            case "eth_getTransactionReceipt":
                return {"status": "0x1", "logs": [], "blockNumber": "0xa"} if self.height >= 10 else None
        raise AssertionError(method)


def quorum_group(*members: Callable[[str, dict[str, Any]], Any], enough: int = 2) -> QuorumNodeGroup:
    nodes = [RpcEndpoint(node(member), f"https://m{at}.example", None, 10.0) for at, member in enumerate(members)]
    return QuorumNodeGroup(nodes, enough)


async def state(members: QuorumNodeGroup) -> Any:
    return (await members.ask(build_json_rpc_request("eth_call", (CALL, "latest")))).get("result")


def constant(value: Any, *methods: str) -> Callable[[dict[str, Any], Any], Any]:
    return lambda body, truth: value if body["method"] in methods else truth


DEAD = constant(httpx.ConnectError("refused"), "eth_call", "eth_blockNumber", "eth_getTransactionReceipt")


async def test_only_f_plus_one_proxies_are_queried_when_they_agree() -> None:
    members = [Member() for _ in range(5)]
    assert await state(quorum_group(*members, enough=3)) == "0x10a"
    assert [len(member.asked) for member in members] == [1, 1, 1, 0, 0]


@pytest.mark.parametrize("at", range(3))
async def test_lying_proxy_is_logged_and_deprioritized(
    at: int, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    members = [Member() for _ in range(3)]
    members[at].lie = constant("0xbad", "eth_call")
    asked = quorum_group(*members)
    assert [await state(asked) for _ in range(3)] == 3 * ["0x10a"]
    assert (
        caplog.messages
        == [
            f"The RPC proxy https://m{at}.example returned blockchain data that contradicts 2 other proxies, "
            "so that proxy will be queried last from now on"
        ][at // 2 :]
    )
    assert members[at].asked.count("eth_call") <= 3


@pytest.mark.parametrize("at", range(3))
async def test_lagging_or_offline_proxy_is_not_reported_as_lying(
    at: int, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    for odd in (Member(height=7), Member(lie=DEAD)):
        members = [Member() for _ in range(3)]
        members[at] = odd
        asked = quorum_group(*members)
        assert await state(asked) == "0x10a"
        receipt = await asked.ask(build_json_rpc_request("eth_getTransactionReceipt", ("0x01",)))
        assert receipt["result"]["status"] == "0x1"
        assert await asked.ask(build_json_rpc_request("eth_blockNumber", ())) == {"result": "0xa"}
    assert not caplog.messages


async def test_read_fails_without_a_quorum_of_matching_responses(autojump_clock: MockClock) -> None:
    with pytest.raises(
        ChainUnreachable,
        match=r"2 RPC proxies \(members or relays that forward blockchain requests\) "
        r"must return the same response, but too few did\. "
        r"Proxies tried: https://m0\.example, https://m1\.example\.",
    ):
        await state(quorum_group(Member(), Member(lie=constant("0xbad", "eth_call"))))
    with pytest.raises(ChainUnreachable, match=r"https://m1\.example: refused"):
        await state(quorum_group(Member(), Member(lie=DEAD)))


async def test_read_uses_the_newest_block_that_a_quorum_has() -> None:
    assert await state(quorum_group(Member(), Member(height=8))) == "0x108"


async def test_single_proxy_cannot_roll_back_the_block_height(autojump_clock: MockClock) -> None:
    liar = Member()
    members = [liar, Member(), Member()]
    asked = quorum_group(*members)
    assert await asked.ask(build_json_rpc_request("eth_blockNumber", ())) == {"result": "0xa"}
    for height in (3, 1_000):
        liar.height = height
        assert await asked.ask(build_json_rpc_request("eth_blockNumber", ())) == {"result": "0xa"}
        assert await state(asked) == "0x10a"
    alone = quorum_group(liar, Member())
    await alone.ask(build_json_rpc_request("eth_blockNumber", ()))
    liar.height = 3
    with pytest.raises(
        ChainUnreachable,
        match=r"2 RPC proxies \(members or relays that forward blockchain requests\) "
        r"must return the same response, but too few did",
    ):
        await state(alone)


async def test_block_height_drops_when_all_proxies_agree() -> None:
    members = [Member(), Member()]
    asked = quorum_group(*members)
    await asked.ask(build_json_rpc_request("eth_blockNumber", ()))
    for member in members:
        member.height = 9
    assert await asked.ask(build_json_rpc_request("eth_blockNumber", ())) == {"result": "0x9"}


async def test_transaction_is_broadcast_and_one_acceptance_suffices() -> None:
    said = [JsonRpcResponseError("", -32000, "nonce too low", b""), "0xhash", httpx.ConnectError("refused")]
    heard: list[int] = []

    def member(at: int) -> Callable[[str, dict[str, Any]], Any]:
        def answer(*_: Any) -> Any:
            heard.append(at)
            return said[at]

        return answer

    answer = await quorum_group(*map(member, range(3))).ask(build_json_rpc_request("eth_sendRawTransaction", ("0x02",)))
    assert answer["result"] == "0xhash"
    assert sorted(heard) == [0, 1, 2]


@pytest.mark.parametrize("prices", [("0x5", "0x6", "0xffffff"), ("0xffffff", "0x6", "0x5"), ("0x0", "0x6", "0x6")])
async def test_gas_price_is_the_median_of_the_proxies(prices: tuple[str, ...]) -> None:
    members = [lambda *_, price=price: price for price in prices]
    assert (await quorum_group(*members).ask(build_json_rpc_request("eth_gasPrice", ())))["result"] == "0x6"


async def test_unresponsive_proxy_delays_only_the_first_read(autojump_clock: MockClock) -> None:
    class Silent(httpx.AsyncBaseTransport):
        async def handle_async_request(self, _: httpx.Request) -> httpx.Response:
            await trio.sleep_forever()
            raise AssertionError

    ports = [Silent(), node(Member()), node(Member())]
    asked = QuorumNodeGroup([RpcEndpoint(port, f"https://m{at}", None, 10.0) for at, port in enumerate(ports)], 2)
    begun = trio.current_time()
    assert [await state(asked) for _ in range(5)] == 5 * ["0x10a"]
    assert trio.current_time() - begun < 2


async def test_waiting_for_a_block_needs_a_quorum(autojump_clock: MockClock) -> None:

    class Waits(httpx.AsyncBaseTransport):
        def __init__(self, seconds: float, number: int) -> None:
            self.until, self.number = trio.current_time() + seconds, number

        async def handle_async_request(self, _: httpx.Request) -> httpx.Response:
            await trio.sleep_until(self.until)
            return httpx.Response(200, json={"jsonrpc": "2.0", "id": 1, "result": hex(self.number)})

    for liar in (Waits(0, 10), Waits(0, 1_000), Waits(0, 2)):
        ports = [liar, Waits(5, 11), Waits(5, 11)]
        asked = QuorumNodeGroup([RpcEndpoint(port, f"https://m{at}", None, 10.0) for at, port in enumerate(ports)], 2)
        begun = trio.current_time()
        answer = await asked.ask(build_json_rpc_request("swarm_waitForBlock", (10, 20.0)), 30.0)
        assert answer["result"] == "0xb"
        assert 5 <= trio.current_time() - begun < 8


async def test_error_returned_by_all_proxies_is_passed_on() -> None:
    error = JsonRpcResponseError("", -32601, "no such method", b"")
    answer = await quorum_group(lambda *_: error, lambda *_: error).ask(
        build_json_rpc_request("swarm_waitForBlock", (1, 20.0))
    )
    assert answer["error"]["code"] == -32601


async def test_client_specific_fields_are_ignored_in_comparisons() -> None:
    receipt = {"status": "0x1", "logs": [{"address": "0xAB", "data": "0x", "topics": []}], "contractAddress": None}
    other = {"status": "0x1", "logs": [{"address": "0xab", "data": "0x", "topics": [], "blockTimestamp": "0x1"}]}
    asked = quorum_group(lambda *_: receipt, lambda *_: other)
    assert (await asked.ask(build_json_rpc_request("eth_getTransactionReceipt", ("0x01",))))["result"][
        "status"
    ] == "0x1"


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(40))
async def test_two_colluders_among_five_cannot_falsify_the_state(seed: int, autojump_clock: MockClock) -> None:
    chance = random.Random(seed)
    members = [Member(height=chance.choice((9, 10)), grows_to=10) for _ in range(5)]
    agreed: dict[int, Any] = {}

    def lie(body: Json, truth: Any) -> Any:
        lies = [truth, None, "0x", "0xbad", "0x103", "0x3", "0xffff", JsonRpcResponseError("", 3, "revert", b"")]
        return agreed.setdefault(body["id"], chance.choice([*lies, httpx.ReadError("gone")]))

    for liar in chance.sample(members, 2):
        liar.lie = lie
    asked = quorum_group(*members, enough=3)
    for _ in range(10):
        assert await state(asked) in ("0x109", "0x10a")
