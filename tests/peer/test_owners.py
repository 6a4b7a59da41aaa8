"""Members whose owner and node key differ: what the node key does, what the owner does, and how a key is replaced."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio

from swarmp2p import NotAMember, SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, keccak256, save_key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.admin.founding import invite, join
from swarmp2p.control.admin.node_keys import name_key
from swarmp2p.control.audit.chain_data import read_chain_data
from swarmp2p.control.audit.history_checks import audit_on_chain_history
from swarmp2p.control.chain.accounts import ByHand
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.founder_agreement import Consent
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import Merged, Updated
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import ConfigError, TransactionFailed
from swarmp2p.core.messages import Attestation, Signed, Vote, to_slashing_evidence
from swarmp2p.core.types import Address, Phase, ValidationReportFlag, VoteKind
from swarmp2p.money import payments
from swarmp2p.peer.chain import chain_watcher
from swarmp2p.testing.local_swarm import LocalSwarm
from tests.control.chain.multisig import Multisig, deploy_multisig
from tests.control.chain.paid_swarm import PaidSwarm, found_paid
from tests.control.chain.swarm_on_chain import FAR, Wall, chain
from tests.long_runs import long_cases
from tests.peer.on_chain import PEER_SETTINGS, Held, Peers, peers_of

pytestmark = pytest.mark.integration

MEMBERS = ("0", "1", "2", "3")
STAKE, PER_ROUND = 50, 1000
PAID_ROUNDS = 100
SIZE = 200_000
"""Elements of the model that `found_paid` makes."""


@dataclass
class Owner:
    """An account with a local key, or a multisig wallet."""

    account: Key | ByHand
    wallet: Multisig | None = None

    async def send_all(self) -> None:
        """Send the calls that are queued for the wallet."""
        if isinstance(self.account, ByHand) and self.wallet is not None:
            for call in self.account.calls:
                await self.wallet.send(call.to, call.data)
            self.account.calls.clear()


@dataclass
class Members:
    """Four members of a swarm that pays; the last one's node has a key of its own.

    Attributes:
        ended: by name, why a peer ended.
    """

    paid: PaidSwarm
    swarm: Peers
    ended: dict[str, Exception] = field(default_factory=dict)

    async def new_node(self, name: str) -> Key:
        """A home with a new key, and money for gas."""
        key = Key.generate()
        save_key(key, self.swarm.founded.home(name) / KEY_FILE)
        await fund(self.paid.rpc, key.address)
        self.swarm.learners[name] = Held(7.0, SIZE)
        return key

    async def name_key(self, owner: Owner, key: Key) -> None:
        manifest = self.paid.manifest
        consent = Consent.by(key, owner.account.address, manifest.chain_id, manifest.contract, self.paid.domain)
        await name_key(manifest, owner.account, consent)
        await owner.send_all()

    async def join(self, owner: Owner) -> None:
        """Fund the owner's stake, then invite and enroll the owner."""
        manifest, address = self.paid.manifest, owner.account.address
        await (await self.paid.treasury(0).token()).transfer(address, STAKE)
        await join(
            manifest, owner.account, await invite(manifest, self.paid.keys[0], address, max_weight=1000, days=1.0)
        )
        await owner.send_all()

    def contract(self, key: Key) -> SwarmContract:
        return SwarmContract(self.paid.rpc, self.paid.manifest.contract, key.secret)

    async def gone(self, name: str) -> None:
        while name not in self.ended:
            await trio.sleep(0.02)

    async def run(self, name: str) -> None:
        """Run a peer until the swarm stops or its membership ends."""
        try:
            with unwrapped():
                await self.swarm.run(name, invitation=None)
        except NotAMember as error:
            self.ended[name] = error


@asynccontextmanager
async def members(folder: Path) -> AsyncIterator[Members]:
    async with (
        chain(folder / "chain") as endpoint,
        RpcClient([endpoint.url], chain_id=endpoint.chain_id, poll_interval=0.02) as rpc,
    ):
        paid = await found_paid(
            rpc, folder, len(MEMBERS), Wall(), min_stake=STAKE, per_round=PER_ROUND, max_rounds=1000, grace=1,
            settings=PEER_SETTINGS,
        )  # fmt: skip
        await paid.treasury(0).fund(PER_ROUND * PAID_ROUNDS)
        founded = LocalSwarm(folder, folder / "swarm.toml", endpoint.url)
        founded.manifest.write_text(render(paid.manifest), encoding="utf-8")
        async with peers_of(founded, {name: Held(float(name), SIZE) for name in MEMBERS}) as swarm:
            yield Members(paid, swarm)


def included(view: View, key: Key) -> bool:
    """Whether this key's update is in the head."""
    me = view.member(key.address)
    return me is not None and me.last_round == view.head_round and bool(view.included >> me.index & 1)


async def check_key_is_revoked(all_: Members, key: Key, target: Key) -> None:
    """Assert that the contract rejects every use of a former node key."""
    paid, contract = all_.paid, all_.contract(key)

    def signed(body: Any) -> bytes:
        return key.sign(signing_digest(body, paid.domain, keccak256))

    async def attest() -> None:
        view = await all_.swarm.until(lambda view: view.phase is Phase.MERGING)
        slices = (b"\1" * 32,) * view.k
        body = Attestation(view.round, view.inputs, 0, b"\2" * 32, slices, (1 << view.k) - 1)
        await contract.finalize(view.round, 0, body.merged, slices, [Signed(body, key.address, signed(body))])

    async def vote() -> None:
        body = Vote(VoteKind.EXPEL, target.address, 0, (await contract.state()).ballot, FAR)
        voters = [paid.keys[0].sign(signing_digest(body, paid.domain, keccak256)), signed(body)]
        await contract.execute(body, voters)

    async def prove() -> None:
        """Try to slash the owner's stake with attestations from the stolen key."""
        view = await contract.state()
        said = []
        for merged in (b"\1" * 32, b"\2" * 32):
            body = Attestation(view.round, view.inputs, 0, merged, (merged,), 1)
            said.append(to_slashing_evidence(Signed(body, key.address, signed(body))))
        await paid.treasury(0).prove_contradiction(said[0], said[1], 0)

    async def submit() -> None:
        """Submit an update, retrying if the round advances first."""
        while True:
            view = await all_.swarm.until(lambda view: view.phase is Phase.COLLECTING)
            try:
                await contract.submit_update(view.round, b"\7" * 32, 5, 0, ValidationReportFlag(0))
            except TransactionFailed as error:
                if error.error in ("WrongRound", "WrongPhase"):
                    continue
                raise

    refusals: dict[Callable[[], Awaitable[Any]], tuple[str, ...]] = {
        submit: ("NotAMember",),
        contract.ready: ("NotAMember",),
        lambda: contract.set_addresses(["/ip4/192.0.2.1/tcp/1"]): ("NotAMember",),
        attest: ("NotAuthorised", "WrongPhase", "WrongRound"),
        vote: ("TooFewVotes",),
        contract.leave: ("NotAnOwner",),
        lambda: contract.name_key(target.address, bytes(65)): ("NotAnOwner",),
        prove: ("FormerKey",),
    }
    for call, errors in refusals.items():
        with pytest.raises(TransactionFailed) as caught:
            await call()
        assert caught.value.error in errors


async def check_governance_needs_owner(peer: SwarmPeer, owner: Address) -> None:
    """Assert that a node key cannot vote, invite or leave, and that the error names the owner."""
    calls: dict[str, Callable[[], Awaitable[Any]]] = {
        "vote": lambda: peer.propose(VoteKind.STOP),
        "invite": lambda: peer.invite(b"\1" * 20, max_weight=1),
        "leave": peer.leave,
    }
    for command, call in calls.items():
        with pytest.raises(
            ConfigError, match=f"Only the owner account 0x{owner.hex()} .*separate node key.*`swarmp2p {command}`"
        ):
            await call()


@pytest.mark.parametrize("is_wallet", [False, *long_cases([True])])
async def test_a_node_key_is_replaced_while_rounds_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_wallet: bool
) -> None:
    monkeypatch.setattr(chain_watcher, "MEMBER_MULTIADDR_REFRESH_INTERVAL", 0.2)
    async with members(tmp_path) as all_, trio.open_nursery() as nursery:
        paid, swarm, owner = all_.paid, all_.swarm, Owner(all_.paid.keys[3])
        if is_wallet:
            wallet = await deploy_multisig(paid.rpc, paid.keys[1:4], 2)
            owner = Owner(ByHand(wallet.address), wallet)
        stolen = await all_.new_node("stolen")
        await all_.name_key(owner, stolen)
        for member in range(3):
            await paid.enrol(member)
        await all_.join(owner)
        for name in ("0", "1", "2", "stolen"):
            nursery.start_soon(all_.run, name)
        await swarm.until(lambda view: included(view, stolen))

        new = await all_.new_node("new")
        await all_.name_key(owner, new)
        nursery.start_soon(all_.run, "new")
        for name in ("0", "1", "2"):
            await swarm.network.hosts[paid.keys[int(name)].address].wait_disconnected(stolen.address)
        await swarm.until(lambda view: included(view, new))
        await check_key_is_revoked(all_, stolen, paid.keys[0])
        merged = (await swarm.contract.state()).merged_rounds
        await swarm.until(
            lambda view: view.merged_rounds > merged and included(view, new) and view.included.bit_count() == 4
        )
        await check_governance_needs_owner(swarm.open["new"], owner.account.address)
        assert (await swarm.contract.addresses())[new.address] == tuple(swarm.open["new"].multiaddrs)
        await all_.gone("stolen")
        assert f"has replaced it with the node key 0x{new.address.hex()}" in str(all_.ended["stolen"])
        await all_.run("stolen")  # nor does it get in again
        assert "Run the node with the home directory that contains the new key." in str(all_.ended["stolen"])
        await paid.vote(VoteKind.STOP, [0, 1, 2])
        await check_money_and_history(paid, owner, [stolen, new])
        nursery.cancel_scope.cancel()


async def check_money_and_history(paid: PaidSwarm, owner: Owner, nodes: Sequence[Key]) -> None:
    """Assert that the owner earns the rewards of all its node keys and that the audit passes."""
    evidence = await read_chain_data(paid.manifest)
    report = audit_on_chain_history(evidence, paid.manifest)
    assert (report.finding, report.unseen) == (None, [])
    merged = {record.round for record in evidence.records if isinstance(record, Merged)}
    updates = [record for record in evidence.records if isinstance(record, Updated)]
    worked = [{each.round for each in updates if each.address == node.address} & merged for node in nodes]
    assert all(worked)
    address = owner.account.address
    statement = await payments.read_statement(paid.manifest)
    pays = [(each.pay.round, pay) for each in statement.rounds for pay in each.pay.pays]
    earned = {round_: pay.total for round_, pay in pays if pay.account == address}
    assert set(earned) == set[int]().union(*worked)
    assert earned[min(earned)] == PER_ROUND // 4
    async with payments.open_money(paid.manifest, owner.account) as money:
        await payments.claim(money)
        await owner.send_all()
        assert await (await money.treasury.token()).balance(address) == sum(earned.values())
        assert (await money.treasury.account_of(address)).stake == STAKE
