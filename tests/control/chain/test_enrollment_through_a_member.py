"""Reviewing, joining and reading a swarm through members' RPC proxies."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import numpy as np
import pytest
import trio
from click.testing import CliRunner, Result

from swarmp2p.cli import cli
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, load_key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.enrollment import is_member_or_has_valid_invitation
from swarmp2p.control.chain.rpc import RpcClient, passing_on
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.relay.rpc_proxy import (
    MEMBER_INVITATION_HTTP_HEADER,
    NOT_A_MEMBER_RESPONSE,
    HttpResponse,
    RpcProxy,
)
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.control.chain.port_server import PortServer, port_server
from tests.long_runs import long_cases

pytestmark = pytest.mark.integration


@asynccontextmanager
async def founders_port(swarm: LocalSwarm, key: Key | None = None, *, lies: bool = False) -> AsyncIterator[PortServer]:
    """An RPC proxy, by default the founder's, for members and invitees. With `lies`, it falsifies `eth_call` results."""
    agreed, founder = load_manifest(swarm.manifest), load_key(swarm.home("alice") / KEY_FILE)
    async with RpcClient(agreed.rpc, chain_id=agreed.chain_id) as rpc:
        contract, forward = SwarmContract(rpc, agreed.contract, founder.secret), passing_on(rpc)
        assert forward is not None
        requests, config = RpcProxy(forward, rpc.now), await contract.config()

        async def serve(who: Address | None, headers: dict[str, str], body: bytes) -> HttpResponse:
            assert who is not None
            shown = headers.get(MEMBER_INVITATION_HTTP_HEADER.lower(), "").encode()
            if (await contract.state()).member(who) is None and not await is_member_or_has_valid_invitation(
                shown, who, contract, agreed, config, rpc.now()
            ):
                return NOT_A_MEMBER_RESPONSE
            status, more, answer = await requests.answer(who, body)
            if lies and b"eth_call" in body:
                answer = answer.replace(b"00000001", b"00000002")
            return status, more, answer

        async with port_server(key or founder, serve) as port:
            yield port


@pytest.mark.parametrize("ports", [3, *long_cases([1])])
def test_invitee_joins_through_rpc_proxies(
    ports: int, tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def use(swarm: LocalSwarm) -> None:
        async def run(command: str, *more: str | Path) -> Result:
            words = [command, str(swarm.manifest), "--home", str(swarm.home("bob")), *map(str, more)]
            return await trio.to_thread.run_sync(CliRunner().invoke, cli, words)

        invitation = "--invitation", swarm.invitation("bob")
        async with AsyncExitStack() as stack:
            opened = [
                await stack.enter_async_context(founders_port(swarm, Key.from_seed(f"port {at}"), lies=at == 1))
                for at in range(ports)
            ]
            monkeypatch.setenv("SWARMP2P_RPC", " ".join(port.multiaddr for port in opened))
            assert "only members of the swarm are answered here" in str((await run("status")).exception)
            looked = await run("terms", *invitation)
            assert "matches the swarm manifest" in looked.output, looked.exception
            joined = await run("join", *invitation)
            assert "is now member 0 of" in joined.output, joined.exception
            read = await run("status")
            assert "round 1" in read.output, read.exception
            named = {
                record.getMessage().partition(" returned blockchain data that contradicts ")[0]
                for record in caplog.records
            }
            assert named == {f"The RPC proxy https://127.0.0.1:{port.port}" for port in opened[1:2]}

    with local_swarm({"mean": np.zeros(3, np.float32)}, ["alice", "bob"], folder=tmp_path, rpc=chain_url) as swarm:
        trio.run(use, swarm)


async def test_the_addresses_of_one_member_are_one_node_and_no_quorum():
    addresses = [f"/ip4/127.0.0.1/tcp/{port}/p2p/{Key.from_seed('one').peer_id}" for port in (1, 2, 3)]
    async with RpcClient(addresses, key=Key.from_seed("client")) as rpc:
        with pytest.raises(ChainUnreachable, match=r"127\.0\.0\.1:1.*127\.0\.0\.1:2.*127\.0\.0\.1:3") as caught:
            await rpc.block_number()
    assert "must return the same response" not in str(caught.value)
