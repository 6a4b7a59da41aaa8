"""The options for testers, each used in a pytest run of its own against services that these tests start."""

import json

import pytest
import trio

from interop.external.relay_support import SIZE
from interop.support.kubo_node import kubo_node, needs_kubo
from interop.support.mean_learner import genesis
from interop.support.node_proxy import forward, proxy
from interop.support.organisations import swarmp2p
from interop.support.programs import KUBO_BINARY_VARIABLE, find_kubo
from interop.support.pytest_runs import run_pytest
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI, fund
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.peer.relay.relay_node import open_relay
from swarmp2p.testing.local_swarm import local_swarm

KUBO_TEST = "interop/dataplane/test_kubo.py::test_published_content_is_pinned_and_readable_with_ipfs"


def assert_passes(count, *arguments, **environment):
    code, output = run_pytest(*arguments, **environment)
    assert code == 0, output
    assert f"\n{count} passed" in output, output


@pytest.mark.parametrize(
    ("options", "expected_code", "summary"),
    [((), 1, "1 error"), pytest.param(("--skip-missing",), 0, "1 skipped", marks=pytest.mark.long)],
)
def test_a_missing_program_fails_unless_skipping_is_requested(tmp_path, options, expected_code, summary):
    code, output = run_pytest(KUBO_TEST, *options, **{KUBO_BINARY_VARIABLE: str(tmp_path / "missing")})
    assert code == expected_code, output
    assert summary in output
    assert "Install it with: tools/kubo" in output


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--kubo-binary=README.md", "not an executable file"),
        ("--chain-key=key", "no effect without --chain-rpc"),
        ("--peer-role=train", "no effect without --peer-command"),
        ("--relay=unused", "needs --relay-swarm"),
        ("--chain-rpc=unused", "No selected test uses --chain-rpc"),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(option, message):
    code, output = run_pytest(KUBO_TEST, option)
    assert code == pytest.ExitCode.USAGE_ERROR, output
    assert message in output


@pytest.mark.long
@needs_kubo
def test_kubo_binary_replaces_the_installed_one(tmp_path):
    binary, log = tmp_path / "ipfs", tmp_path / "commands"
    binary.write_text(f'#!/bin/sh\necho "$1" >> {log}\nexec {find_kubo()} "$@"\n')
    binary.chmod(0o755)
    assert_passes(1, KUBO_TEST, f"--kubo-binary={binary}")
    assert {"init", "daemon", "cat"} <= set(log.read_text().split())


@pytest.mark.long
@needs_kubo
def test_a_running_kubo_keeps_its_own_content(tmp_path):
    with kubo_node(tmp_path / "repo") as node:
        node("add", "--pin-name=swarmp2p", data=b"a model of the tester's own peer")
        node("add", "--pin=false", data=b"a file that garbage collection would remove")
        pins, blocks = set(node("pin", "ls").splitlines()), set(node("refs", "local").split())
        assert_passes(3, "interop/external", f"--kubo-api={node.api}", f"--kubo-address={node.multiaddr}")
        assert set(node("pin", "ls").splitlines()) == pins
        assert set(node("refs", "local").split()) >= blocks


@pytest.mark.long
def test_a_chain_without_a_faucet_costs_its_tester_little(chain_url, tmp_path):
    payer, refused = Key.generate(), set()
    save_key(payer, tmp_path / "key")

    def answer(path, authorization, body):
        request = json.loads(body)
        if isinstance(request, dict) and not request["method"].startswith(("eth_", "net_", "web3_")):
            refused.add(request["method"])
            error = {"code": -32601, "message": "the method does not exist"}
            return 200, {}, json.dumps({"jsonrpc": "2.0", "id": request["id"], "error": error}).encode()
        return 200, {}, forward(chain_url, body)

    async def read_balance(*, top_up=False):
        async with RpcClient([chain_url]) as rpc:
            assert not top_up or await fund(rpc, payer.address)
            return await rpc.number("eth_getBalance", to_hex(payer.address), "latest")

    before = trio.run(lambda: read_balance(top_up=True))
    with proxy(answer) as port:
        url = f"http://tester:secret@127.0.0.1:{port}/"
        assert_passes(1, "interop/external", f"--chain-rpc={url}", f"--chain-key={tmp_path / 'key'}")
    assert 0 < before - trio.run(read_balance) < TOP_UP_TARGET_BALANCE_WEI // 100
    assert refused <= {"swarm_faucet", "anvil_setBalance", "swarm_waitForBlock", "swarm_noSuchMethod"}


@pytest.mark.long
def test_a_running_relay_carries_the_transfer_and_the_chain_is_unchanged(chain_url, tmp_path):
    names = ("alice", "bob")

    async def check(swarm):
        async with open_relay(swarm.manifest, tmp_path / "relay", listen=["127.0.0.1:0"]) as relay:
            options = [f"--relay={relay.multiaddrs[0]}", f"--relay-swarm={swarm.manifest}"]
            options += [f"--relay-key={swarm.home(name) / KEY_FILE}" for name in names]
            async with RpcClient([chain_url]) as rpc:
                block = await rpc.block_number()
                await trio.to_thread.run_sync(assert_passes, 3, "interop/external", *options)
                assert await rpc.block_number() == block
            assert relay.stats().copied > SIZE

    with local_swarm(genesis(), names, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        for name in names:
            swarmp2p("join", swarm.manifest, "--invitation", swarm.invitation(name), "--home", swarm.home(name))
        trio.run(check, swarm)
