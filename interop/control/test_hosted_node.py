"""The swarm lifecycle through a hosted RPC node with a private CA, secrets in the URL, and range and rate limits."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from interop.support.cli_lifecycle import Commands, found, train
from interop.support.cli_runner import LIMIT
from interop.support.hosted_node import MOST_BLOCKS, SECRETS, HostedNode, hosted_node
from interop.support.swarm_on_anvil import needs_anvil
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.anvil import run_anvil
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ChainUnreachable

pytestmark = [
    needs_anvil,  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
BEFORE = 5_000
"""Blocks of the chain before the swarm is founded."""
PORTION = 500
"""The number of blocks to mine per request."""


async def over_a_hosted_node(folder: Path, work: Callable[[HostedNode], Awaitable[None]], blocks: int = BEFORE) -> None:
    """Call `work` with a hosted node in front of an anvil that already has this many `blocks`."""
    async with trio.open_nursery() as nursery:
        endpoint = await nursery.start(run_anvil)
        async with RpcClient([endpoint.url]) as rpc:
            for _ in range(0, blocks, PORTION):
                await rpc.call("anvil_mine", hex(PORTION), timeout=LIMIT)
        with hosted_node(endpoint.url, folder) as node:
            await work(node)
        nursery.cancel_scope.cancel()


async def test_cli_lifecycle_respects_provider_limits_and_leaks_no_secrets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def live(node: HostedNode) -> None:
        monkeypatch.setenv("SWARMP2P_RPC", node.url)
        monkeypatch.setenv("SSL_CERT_FILE", str(node.authority))
        run = Commands(tmp_path)
        manifest = await found(run)
        assert "contains a secret, so it was not saved in" in run.said
        await train(run, manifest)
        assert "merged" in await run("status", str(manifest))
        await run("claim", str(manifest), home="bob")
        assert "Audit passed" in await run("audit", str(manifest))

        assert load_manifest(manifest).rpc == (node.url,)
        for text in (manifest.read_text(), run.said, caplog.text):
            assert not any(secret in text for secret in SECRETS)
        assert node.refused["account"] == 0
        assert node.refused["rate"] > 0
        assert all(first > BEFORE and last - first < MOST_BLOCKS for first, last in node.spans)
        assert node.refused["span"] < 10
        print(f"{len(node.spans)} spans of logs; refused {node.refused}")

    await over_a_hosted_node(tmp_path, live)


async def test_authentication_error_does_not_reveal_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def look(node: HostedNode) -> None:
        monkeypatch.setenv("SSL_CERT_FILE", str(node.authority))
        async with RpcClient([node.url.replace(":hunter2-", ":wrong-")]) as rpc:
            with pytest.raises(ChainUnreachable, match="HTTP 401: no project at /v3/…") as caught:
                await rpc.block_number()
        assert not any(secret in str(caught.value) for secret in SECRETS)

    await over_a_hosted_node(tmp_path, look, blocks=0)
