"""The delegate contract on the embedded chain: speaker selection, replacement and signatures."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import trio

from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.accounts import verify_wallet_signature
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.founder_agreement import Consent
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import TransactionFailed, WrongChain
from swarmp2p.peer.nested import delegate_contract as client
from swarmp2p.peer.nested import outer_representative
from swarmp2p.peer.nested.delegate_contract import OuterMembershipContractClient
from swarmp2p.testing.local_swarms import LocalSwarms, local_swarms
from tests.peer.nested.swarms import start, swarms_with_delegate

NAMES = ("ann", "bob", "cat")


@dataclass
class Enrolled:
    """The members of the inner swarm, which run no peers."""

    inner: Manifest
    outer: Manifest
    invitation: Invitation
    keys: list[Key]
    own: list[SwarmContract]
    delegates: list[OuterMembershipContractClient]
    around: SwarmContract

    async def speak(self, member: int) -> Key:
        key, delegate = Key.generate(), self.delegates[member]
        consent = Consent.by(
            key, delegate.address, self.outer.chain_id, self.outer.contract, await self.around.domain()
        )
        await delegate.set_outer_key(key.address, consent.signature)
        return key

    async def speaker(self) -> int:
        return [key.address for key in self.keys].index((await self.delegates[0].seat()).speaker)


@asynccontextmanager
async def enrolled(swarms: LocalSwarms, names: tuple[str, ...] = NAMES) -> AsyncIterator[Enrolled]:
    here, invitation = swarms.inner["north"], Invitation.load(swarms.outer.invitation("north"))
    inner, outer = load_manifest(here.manifest), load_manifest(swarms.outer.manifest)
    keys = [key_of(here.home(name)) for name in names]
    async with RpcClient.of(inner) as rpc:
        own = [SwarmContract(rpc, inner.contract, key) for key in keys]
        for name, contract in zip(names, own, strict=True):
            invited = Invitation.load(here.invitation(name))
            await contract.enrol(invited.invite, invited.signatures, [])
        delegates = [OuterMembershipContractClient(rpc, invitation.invite.invitee, each.sender) for each in own]
        yield Enrolled(inner, outer, invitation, keys, own, delegates, SwarmContract(rpc, outer.contract, keys[0]))


async def check_speaker_replacement(them: Enrolled) -> None:
    ann, bob, cat = them.delegates
    assert await them.speaker() == 0
    with pytest.raises(TransactionFailed, match="NotTheSpeaker"):
        await bob.enrol(them.invitation.invite, them.invitation.signatures)
    await ann.enrol(them.invitation.invite, them.invitation.signatures)
    first = await them.speak(0)
    with pytest.raises(TransactionFailed, match="NotTheSpeaker"):
        await them.speak(1)
    await cat.doubt(0)  # f votes are too few, and cannot be repeated
    with pytest.raises(TransactionFailed, match="DoubtedAlready"):
        await cat.doubt(0)
    with pytest.raises(TransactionFailed, match="WrongTerm"):
        await bob.doubt(1)
    with pytest.raises(TransactionFailed, match="NotAMember"):
        await OuterMembershipContractClient(ann.rpc, ann.address, Key.generate()).doubt(0)
    assert await them.speaker() == 0
    await bob.doubt(0)
    assert await them.speaker() == 1
    with pytest.raises(TransactionFailed, match="NotTheSpeaker"):
        await them.speak(0)
    second = await them.speak(1)
    members = [(each.address, each.owner) for each in (await them.around.state()).members if each.status.enrolled]
    assert members == [(second.address, ann.address)]
    assert first.address != second.address
    await cat.doubt(1)  # votes from the previous term no longer count
    assert await them.speaker() == 1


async def check_outer_head_is_adopted_once(them: Enrolled) -> None:
    _, bob, cat = them.delegates
    with pytest.raises(TransactionFailed, match="NotTheSpeaker"):
        await cat.begin_from_outer_head(them.outer.genesis)
    await bob.begin_from_outer_head(them.outer.genesis)
    assert (await cat.seat()).model == them.outer.genesis
    with pytest.raises(TransactionFailed, match="NothingDue"):
        await bob.begin_from_outer_head(them.outer.genesis)


async def check_signature_needs_majority(them: Enrolled) -> None:
    digest, delegate = bytes(range(32)), them.delegates[0]
    ann, bob, _, stranger = (key.sign(digest) for key in (*them.keys, Key.generate()))
    other = them.keys[1].sign(bytes(32))
    for signatures, stands in ((ann + bob, True), (ann + ann, False), (ann + stranger, False), (ann + other, False)):
        assert (await verify_wallet_signature(delegate.rpc, delegate.address, digest, signatures) is not None) == stands


async def check_wrong_contracts_are_rejected(them: Enrolled) -> None:
    delegate = them.delegates[0]
    await delegate.check(them.inner, them.outer)
    with pytest.raises(WrongChain, match="does not link the inner swarm 'north'"):
        await delegate.check(replace(them.inner, contract=bytes(20)), them.outer)
    for address in (them.inner.contract, them.keys[0].address):
        with pytest.raises(WrongChain, match="not a contract that can represent an inner swarm"):
            await OuterMembershipContractClient(delegate.rpc, address, delegate.sender).check(them.inner, them.outer)


async def check_leaving_speaker_is_replaced(them: Enrolled) -> None:
    await them.own[1].leave()
    assert await them.speaker() == 2
    with pytest.raises(TransactionFailed, match="NotTheSpeaker"):
        await them.speak(1)
    await them.speak(2)


@pytest.mark.integration
@pytest.mark.parametrize(
    "contract", [client.LEGACY_OUTER_MEMBERSHIP_CONTRACT_NAME, client.OUTER_MEMBERSHIP_CONTRACT_NAME]
)
def test_delegate_enforces_speaker_and_signature_rules(tmp_path: Path, chain_url: str, contract: str, caplog) -> None:
    """The checks share their swarms, because deployment dominates the run time."""

    async def play(swarms: LocalSwarms) -> None:
        async with enrolled(swarms) as them:
            await check_speaker_replacement(them)
            await check_outer_head_is_adopted_once(them)
            await check_signature_needs_majority(them)
            await check_wrong_contracts_are_rejected(them)
            await check_leaving_speaker_is_replaced(them)

    with swarms_with_delegate(contract, start(), {"north": NAMES}, folder=tmp_path, rpc=chain_url) as swarms:
        trio.run(play, swarms)
    assert ("Deploy a new contract" in caplog.text) == (contract == client.LEGACY_OUTER_MEMBERSHIP_CONTRACT_NAME)


@pytest.mark.integration
def test_colluders_cannot_keep_the_seat_by_naming_new_keys(tmp_path: Path, chain_url: str) -> None:
    """Members 0 and 1 collude. When the seat passes from the first to the second, the second names a new node key."""
    names = (*NAMES, "dan", "eve")

    async def play(swarms: LocalSwarms) -> None:
        async with enrolled(swarms, names) as them:
            for honest in them.delegates[2:]:
                await honest.doubt(0)
            assert await them.speaker() == 1
            key, owner = Key.generate(), them.keys[1].address
            consent = Consent.by(key, owner, them.inner.chain_id, them.inner.contract, await them.own[1].domain())
            await them.own[1].name_key(key.address, consent.signature)
            assert await them.speaker() == 2
            await them.delegates[2].enrol(them.invitation.invite, them.invitation.signatures)
            assert ((await them.delegates[2].seat()).term, await them.speaker()) == (2, 2)

    with local_swarms(start(), {"north": names}, folder=tmp_path, rpc=chain_url, inner={"f": 2}) as swarms:
        trio.run(play, swarms)


@pytest.mark.integration
async def test_without_a_faucet_a_member_pays_for_its_speakers_key(
    chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_faucet(*_: object) -> bool:
        raise TransactionFailed("This chain has no faucet.")

    member, key = Key.generate(), Key.generate()
    async with RpcClient([chain_url]) as rpc:

        async def balance(of: Key) -> int:
            return await rpc.number("eth_getBalance", f"0x{of.address.hex()}", "latest")

        await fund(rpc, member.address)
        monkeypatch.setattr(outer_representative, "fund", no_faucet)
        await outer_representative.fund_representative_account(rpc, member, key.address)
        given, left = await balance(key), await balance(member)
        assert 0 < given < left // 10
        await outer_representative.fund_representative_account(rpc, member, key.address)
        assert await balance(key) == given
        await outer_representative.sweep_representative_account(rpc, key, member.address)
        assert await balance(member) > left + given * 0.98
