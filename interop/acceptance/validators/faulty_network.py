"""Real validators under load, which a test can kill, partition, restore and give wrong clocks."""

import shutil
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from interop.support.cli_runner import edit
from interop.support.programs import ROOT
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.devchain.validators import ValidatorNetwork
from swarmp2p.control.validator.diagnosis import find_problems
from swarmp2p.control.validator.process import LOG_FILE
from swarmp2p.core.errors import PeerUnreachable, SwarmError
from swarmp2p.dataplane.relay.loopback import serve_on_loopback
from swarmp2p.studies.transport.tunnels import forward_to_loopback
from tools.build_cache import build_once

TIMEOUT = 180
STORE_AND_LOG = bytes.fromhex("4260005560006000a0")
"""Creation code that stores the block's time and emits a log."""


def build_program_with_faults(folder):
    """Build the validator with the files of faults/, and return the program's path."""
    for source in (ROOT / "validator", Path(__file__).with_name("faults")):
        shutil.copytree(source, folder, dirs_exist_ok=True)
    edit(folder / "engines.go", "n.signer.forComet()", "journal{n.signer.forComet()}")
    edit(folder / "engines.go", "ClientCreator(n.app)", "ClientCreator(maybeCheat(n.app))")
    flags = ["-trimpath", "-buildvcs=false", "-ldflags=-s -w -checklinkname=0"]
    command = ["env", "CGO_ENABLED=0", "go", "build", *flags, "-o", "{out}/program"]
    (program,) = build_once("validator-with-faults", folder, [folder], command, go=True, cwd=folder)
    return program


class FaultySite:
    """One node, its routes to the others, and a client that keeps sending transactions through it."""

    def __init__(self, network, node, program):
        self.network, self.node, self.side, self.variables, self.confirmed = network, node, 0, {}, 0
        self.sites, self._ports, command = network.sites, {}, node._build_command()[1:]
        node._network, self.abstains = self, network.abstains
        self.leavers = network.leavers
        node._build_command = lambda: [
            "env", f"SIGNATURE_JOURNAL={network.journal}", *map("=".join, self.variables.items()), program, *command
        ]  # fmt: skip

    def start(self, **variables):
        async def run(scope, stopped):
            with scope:
                await self.node.run()
            stopped.set()

        self.variables, self._scope, self._stopped = variables, trio.CancelScope(), trio.Event()
        self.network.nursery.start_soon(run, self._scope, self._stopped)

    def _barrier(self, site):
        return "partitioned" * (self.network.by_account[site].side != self.side)

    async def greet(self, site, key):
        if self._barrier(site):
            raise PeerUnreachable("partitioned")
        return await self.network.greet(site, key)

    async def port_of(self, site):
        async def serve(task_status):
            forward = partial(forward_to_loopback, await self.network.port_of(site), gate=partial(self._barrier, site))
            async with serve_on_loopback(forward) as port:
                task_status.started(port)
                await trio.sleep_forever()

        if site not in self._ports:
            self._ports[site] = await self.network.nursery.start(serve)
        return self._ports[site]

    async def send_transactions(self):
        async with RpcClient([self.node.url]) as rpc:
            while True:
                with suppress(SwarmError), trio.move_on_after(5):
                    sender = TransactionSender(rpc, Key.generate().secret, load_compiled_contract())
                    sent = f"0x{(await sender.send('load', None, STORE_AND_LOG, gas=100_000)).hash.hex()}"
                    self.network.receipts[sent] = await rpc.call("eth_getTransactionReceipt", sent)
                    self.confirmed += 1
                await trio.sleep(0.3)

    @property
    def problems(self):
        return " ".join(find_problems(self.node, self.network.names).values())

    @property
    def log(self):
        path = self.node.directory / LOG_FILE
        return path.read_text(errors="replace") if path.exists() else ""


class FaultyNetwork(ValidatorNetwork):
    def __init__(self, folder, sites, program, nursery):
        super().__init__(folder, sites)
        self.nursery, self.journal, self.receipts = nursery, folder / "signatures", {}
        self.by_account = {account: FaultySite(self, node, program) for account, node in self.nodes.items()}
        self.all = [*self.by_account.values()]

    async def kill(self, *sites):
        """Send SIGKILL to all of `sites` at the same moment, and keep them down."""
        for site in sites:
            if site.node.process:
                site.node.process.kill()
            site._scope.cancel()
        for site in sites:
            await site._stopped.wait()

    async def wait(self, condition):
        with trio.move_on_after(TIMEOUT):
            while not condition():
                await trio.sleep(0.1)
            return
        raise AssertionError(
            "\n".join(f"--- {site.node.status}\n{site.problems}\n{site.log[-2000:]}" for site in self.all)
        )

    async def wait_for_receipts(self, sites=(), count=2):
        """Wait until each site's client has more receipts. The first may be from before the call."""
        goals = {site: site.confirmed + count for site in sites or self.all}
        await self.wait(lambda: all(site.confirmed >= goal for site, goal in goals.items()))

    async def verify(self):
        """Check that every node has every receipt unchanged, and that no key has signed two different things."""
        receipts = dict(self.receipts)
        await self.wait_for_receipts()
        for site in self.all:
            async with RpcClient([site.node.url]) as rpc:
                assert await rpc.batch([("eth_getTransactionReceipt", [sent]) for sent in receipts]) == [
                    *receipts.values()
                ]
            assert not site.node.status.signed_twice
        signed = defaultdict(set)
        for step, block in map(str.split, self.journal.read_text().splitlines()):
            signed[step].add(block)
        assert not {step: blocks for step, blocks in signed.items() if len(blocks) > 1}
        assert receipts
        print(f"{len(receipts)} receipts are unchanged at all nodes, and none of {len(signed)} signatures conflict.")


@asynccontextmanager
async def run_faulty_network(folder, program, sites=4):
    async with trio.open_nursery() as nursery:
        network = FaultyNetwork(folder, sites, program, nursery)
        for site in network.all:
            site.start()
            nursery.start_soon(site.send_transactions)
        await network.wait_until_ready()
        await network.wait_for_receipts()
        yield network
        await network.verify()
        nursery.cancel_scope.cancel()
