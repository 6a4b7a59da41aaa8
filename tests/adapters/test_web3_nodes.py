"""Failover between RPC nodes behind one web3.py connection."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import pytest
from web3 import Web3
from web3.exceptions import ContractCustomError

from swarmp2p.adapters.web3_contracts import MAX_BLOCK_EXTRA_DATA_BYTES, FailoverProvider, is_proof_of_authority_chain
from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.core.errors import ChainUnreachable, WrongChain

CHAIN_ID = 7


class Node(HTTPServer):
    """A mock JSON-RPC node that replies from `answers`, with the HTTP status `status`."""

    def __init__(self, **answers: Any) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.answers = {"eth_chainId": hex(CHAIN_ID), **answers}
        self.status = 200
        self.asked: list[str] = []

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class _Handler(BaseHTTPRequestHandler):
    server: Node

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        asked = body if isinstance(body, list) else [body]
        self.server.asked += [each["method"] for each in asked]
        answers = [{"jsonrpc": "2.0", "id": each["id"], **self._answer(each["method"])} for each in asked]
        data = json.dumps(answers if isinstance(body, list) else answers[0]).encode()
        self.send_response(self.server.status)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _answer(self, method: str) -> dict[str, Any]:
        answer = self.server.answers[method]
        return answer if isinstance(answer, dict) and "error" in answer else {"result": answer}

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def running(*nodes: Node) -> Iterator[Web3]:
    """Start the nodes, and yield a connection to them."""
    threads = [Thread(target=node.serve_forever, kwargs={"poll_interval": 0.01}) for node in nodes]
    for thread in threads:
        thread.start()
    provider = FailoverProvider([node.url for node in nodes], CHAIN_ID, [load_compiled_contract("SwarmTreasury")], 10.0)
    try:
        yield Web3(provider)
    finally:
        provider.close()
        for node in nodes:
            node.shutdown()
            node.server_close()
        for thread in threads:
            thread.join()


def test_the_next_node_is_asked_when_one_fails() -> None:
    first, second = Node(eth_blockNumber="0x1"), Node(eth_blockNumber="0x2")
    with running(first, second) as web3:
        assert web3.eth.block_number == 1
        first.status = 503
        assert web3.eth.block_number == 2
        first.status = 200
        assert web3.eth.block_number == 2
        second.answers["eth_chainId"] = "0x1"
        second.status = 500
        assert web3.eth.block_number == 1
        second.status, first.status = 200, 502
        with pytest.raises(ChainUnreachable, match="serves chain ID 1, but the swarm uses chain ID 7") as caught:
            _ = web3.eth.block_number
        assert "502" in str(caught.value)
        first.status, first.answers["eth_chainId"] = 200, "0x3"
        with pytest.raises(WrongChain, match=r"serves chain ID [13].*serves chain ID [13]"):
            _ = web3.eth.block_number
    assert first.asked.count("eth_chainId") == 4


def test_errors_omit_credentials_in_the_url() -> None:
    provider = FailoverProvider(["http://me:hunter2@127.0.0.1:9/v3/APIKEY123"], CHAIN_ID, [], 10.0)
    with pytest.raises(ChainUnreachable, match=r"http://127.0.0.1:9: ") as caught:
        _ = Web3(provider).eth.block_number
    assert "hunter2" not in str(caught.value)
    assert "APIKEY123" not in str(caught.value)


def test_rate_limited_request_is_retried() -> None:
    limited = Node(eth_blockNumber={"error": {"code": 429, "message": "too many requests"}})
    with running(limited) as web3, ThreadPoolExecutor(1) as thread:
        number = thread.submit(lambda: web3.eth.block_number)
        while limited.asked.count("eth_blockNumber") < 2:
            assert not number.done()
            time.sleep(0.01)
        limited.answers["eth_blockNumber"] = "0x5"
        assert number.result() == 5


def test_closing_the_provider_fails_pending_requests() -> None:
    limited = Node(eth_blockNumber={"error": {"code": 429, "message": "too many requests"}})
    with running(limited) as web3, ThreadPoolExecutor(1) as thread:
        number = thread.submit(lambda: web3.eth.block_number)
        while "eth_blockNumber" not in limited.asked:
            assert not number.done()
            time.sleep(0.01)
        web3.provider.close()  # type: ignore[attr-defined]
        with pytest.raises(ChainUnreachable, match="closed"):
            number.result()
        limited.answers["eth_blockNumber"] = "0x5"
        assert web3.eth.block_number == 5


def test_batch_request_fails_over_to_the_next_node() -> None:
    first, second = Node(eth_blockNumber="0x1"), Node(eth_blockNumber="0x2")
    first.status = 503
    with running(first, second) as web3, web3.batch_requests() as batch:
        batch.add(web3.eth.get_block_number())
        numbers: list[Any] = batch.execute()
        assert numbers == [2]


def test_custom_contract_errors_are_decoded_by_name() -> None:
    data = "0x" + keccak256(b"NotRefundable()")[:4].hex()
    error = {"error": {"code": 3, "message": "execution reverted", "data": data}}
    with (
        running(Node(eth_gasPrice=error)) as web3,
        pytest.raises(ContractCustomError, match=r"NotRefundable\(\)") as caught,
    ):
        _ = web3.eth.gas_price
    assert caught.value.data == data


@pytest.mark.parametrize(
    ("length", "signs"), [(0, False), (MAX_BLOCK_EXTRA_DATA_BYTES, False), (MAX_BLOCK_EXTRA_DATA_BYTES + 65, True)]
)
def test_proof_of_authority_is_detected_from_the_extra_data_length(length: int, signs: bool) -> None:
    with running(Node(eth_getBlockByNumber={"extraData": "0x" + "11" * length})) as web3:
        assert is_proof_of_authority_chain(web3) == signs
