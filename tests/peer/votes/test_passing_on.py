"""Votes and invitations during training: proposals spread as documents and execute with enough signatures."""

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.common.identity import keccak256
from swarmp2p.control.terms.ballot import MAX_PROPOSAL_LIFETIME_SECONDS, Ballot
from swarmp2p.control.terms.document_store import BallotAndInvitationStore, ballot_or_invitation_id
from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import BallotRefused, WrongChain
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, Phase, Status, StopReason, VoteKind
from swarmp2p.dataplane.network.messages import encode_invitation_or_vote
from swarmp2p.peer.votes import proposals as papers_module
from swarmp2p.peer.votes.proposals import MAX_PROPOSALS_PER_MEMBER
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from tests.long_runs import long_cases
from tests.peer.documents_support import push
from tests.peer.memory_swarm_support import NAMES
from tests.peer.votes.passing_on_support import ROUNDS, Members, with_members
from tests.peer.votes.proposals_support import another_signature

pytestmark = pytest.mark.integration


async def test_expelled_member_is_disconnected_while_training_continues(tmp_path: Path) -> None:
    async def test(members: Members) -> None:
        swarm = members.swarm
        dave = swarm.keys["dave"].address
        ballot = await members.peers["alice"].propose(VoteKind.EXPEL, target=dave)
        await members.until(lambda: any(members.peers["bob"].proposals()))
        (id_,) = members.peers["bob"].proposals()
        assert members.peers["bob"].proposals()[id_].body == ballot.vote
        await members.all_sign(id_, "bob", "carol")
        await members.gone["dave"].wait()
        for name in NAMES[:3]:
            await swarm.network.hosts[swarm.keys[name].address].wait_disconnected(dave)
        merged = swarm.chain.model.merged_rounds
        await members.until(lambda: swarm.chain.model.merged_rounds > merged + 1)
        await members.until(lambda: not any(members.peers[name].proposals() for name in NAMES[:3]))
        assert not members.includes("dave")

    swarm = await with_members(tmp_path, test)
    assert swarm.chain.model.ballot == 1
    assert [event.args[1] for event in swarm.chain.model.events if event.name == "Expelled"] != []


async def test_round_merges_even_if_an_attester_is_expelled_before_finalization(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other members redo its part instead of waiting for the round to abort."""
    finalize, targets = InMemorySwarmContractClient.finalize, list[bytes]()

    async def too_late(control: InMemorySwarmContractClient, round_: int, *arguments: Any) -> Any:
        chain = control._chain
        if not targets:
            targets.extend(signed.signer for signed in arguments[-1] if signed.signer != control.account)
            others = [account for account in chain.model.members if account != targets[0]]
            vote = Vote(VoteKind.EXPEL, targets[0], 0, chain.model.ballot, chain.model.block.timestamp + 1000)
            chain.transact(lambda model: model.execute(control.account, vote, others))
        # The contract refuses it now, unless it is called off before: its sender sees the expulsion too.
        return await finalize(control, round_, *arguments)

    async def test(members: Members) -> None:
        model = members.swarm.chain.model
        monkeypatch.setattr(InMemorySwarmContractClient, "finalize", too_late)
        merged = model.merged_rounds
        await members.until(lambda: model.merged_rounds > merged + 1)
        assert model.members[targets[0]].standing is Status.BARRED
        assert [event for event in model.events if event.name == "Aborted"] == []

    await with_members(tmp_path, test)


async def test_too_few_signatures_change_nothing(tmp_path: Path) -> None:
    async def test(members: Members) -> None:
        await members.peers["alice"].propose(VoteKind.STOP)
        await members.until(lambda: any(members.peers["bob"].proposals()))
        (id_,) = members.peers["bob"].proposals()
        await members.all_sign(id_, "bob")
        merged = members.swarm.chain.model.merged_rounds
        await members.until(lambda: members.swarm.chain.model.merged_rounds > merged + 2)
        assert members.swarm.chain.model.phase is not Phase.STOPPED

    await with_members(tmp_path, test)


@pytest.mark.parametrize("rule", ["fedavgm", *long_cases(["weighted_mean"])])
async def test_votes_roll_back_stop_and_reopen_the_swarm(tmp_path: Path, rule: str) -> None:
    """With fedavgm, the next merge also reads the parent of the rollback target."""

    async def test(members: Members) -> None:
        model, alice = members.swarm.chain.model, members.peers["alice"]
        await members.until(lambda: members.heads("alice") >= 2)
        with pytest.raises(BallotRefused, match="Cannot reopen the swarm, because it is still running"):
            await alice.propose(VoteKind.REOPEN, arg=ROUNDS)
        for kind, arg in ((VoteKind.ROLLBACK, 1), (VoteKind.STOP, 0), (VoteKind.REOPEN, 2 * ROUNDS)):
            ballots = model.ballot
            await alice.propose(kind, arg=arg)
            await members.until(lambda: any(alice.proposals()))
            (id_,) = alice.proposals()
            await members.all_sign(id_, "bob", "carol", "dave")
            await members.until(lambda ballots=ballots: model.ballot > ballots)  # type: ignore[misc]
            if kind is VoteKind.STOP:
                assert (model.phase, model.stop_reason) == (Phase.STOPPED, StopReason.VOTE)
            await members.until(lambda: not any(peer.proposals() for peer in members.peers.values()))
        merged = model.merged_rounds
        await members.until(lambda: model.merged_rounds > merged + 1)

    swarm = await with_members(tmp_path, test, rule=rule)
    names = [event.name for event in swarm.chain.model.events]
    assert names.index("RolledBack") < names.index("Stopped") < names.index("Reopened")


async def test_member_that_left_can_rejoin_with_a_majority_invitation(tmp_path: Path) -> None:
    async def test(members: Members) -> None:
        swarm, dave = members.swarm, members.swarm.keys["dave"].address
        await members.peers["dave"].leave()
        await members.gone["dave"].wait()
        merged = swarm.chain.model.merged_rounds
        await members.until(lambda: swarm.chain.model.merged_rounds > merged + 1)
        await members.peers["bob"].invite(dave, max_weight=10)
        await members.until(lambda: any(members.peers["carol"].proposals()))
        (id_,) = members.peers["carol"].proposals()
        await members.all_sign(id_, "carol")
        # Bob and carol are more than half of three; the founder, alice, need not sign.
        await members.until(lambda: len(members.peers["bob"].proposals()[id_].signatures) == 2)
        paper = members.peers["bob"].proposals()[id_]
        swarm.invitations["dave"] = paper  # type: ignore[assignment]
        await members.start("dave")
        await members.until(lambda: members.includes("dave"))

    await with_members(tmp_path, test)


async def test_founders_automatically_cosign_only_eligible_invitations(tmp_path: Path) -> None:
    async def test(members: Members) -> None:
        swarm, (alice, bob) = members.swarm, (members.peers["alice"], members.peers["bob"])
        carol = swarm.keys["carol"]
        ballot = await alice.propose(VoteKind.EXPEL, target=carol.address)
        await members.all_sign(ballot_or_invitation_id(ballot), "bob", "dave")
        await members.gone["carol"].wait()
        now = int(time.time())
        invite = new_invitation_payload(
            swarm.chain.model.member_of(b"\1" * 20), swarm.manifest.purpose_digest, 10, now, now + 1000
        )
        expelled = Invitation(swarm.manifest.chain_id, swarm.manifest.contract, invite).signed(
            carol, swarm.chain.domain
        )
        of_a_member = replace(expelled, body=replace(invite, expires=now + 1), signatures=())
        for paper in (expelled, of_a_member.signed(swarm.keys["dave"], swarm.chain.domain)):
            await bob._participation.main_loop.proposals.submit(paper)
        heavy = await alice.invite(b"\2" * 20, max_weight=11)
        await members.until(lambda: ballot_or_invitation_id(heavy) in bob.proposals())
        light = await alice.invite(b"\3" * 20, max_weight=10)
        await members.until(lambda: len(alice.proposals()[ballot_or_invitation_id(light)].signatures) == 2)
        signed = {id_: len(paper.signatures) for id_, paper in bob.proposals().items()}
        assert signed.pop(ballot_or_invitation_id(light)) == 2
        assert list(signed.values()) == [1, 1, 1], "too heavy, of an expelled founder, of a member"

    await with_members(tmp_path, test, founders=3, k_invite=2, sign_invitations=10)


async def test_invitations_are_not_cosigned_by_default_even_for_observers(tmp_path: Path) -> None:
    async def test(members: Members) -> None:
        alice, bob = members.peers["alice"], members.peers["bob"]
        for account in (b"\2" * 20, b"\3" * 20):  # the second's arrival shows that the first was processed
            id_ = ballot_or_invitation_id(await alice.invite(account, max_weight=0))
            await members.until(lambda id_=id_: id_ in bob.proposals())  # type: ignore[misc]
        assert [len(each.signatures) for each in bob.proposals().values()] == [1, 1]

    await with_members(tmp_path, test, founders=3, k_invite=2)


async def test_expired_member_is_disconnected_until_renewal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.peer.chain.chain_watcher.MEMBER_MULTIADDR_REFRESH_INTERVAL", 0.2)

    async def test(members: Members) -> None:
        swarm, dave = members.swarm, members.swarm.keys["dave"].address
        alice = swarm.network.hosts[swarm.keys["alice"].address]
        member, control = swarm.chain.model.members[dave], swarm.chain.control(dave)

        async def renew(days: float) -> None:
            paper = await members.peers["alice"].invite(dave, max_weight=10, days=days)
            await control.enrol(paper.invite, paper.signatures, (await control.addresses())[dave])

        with members.training_paused():
            await renew(2 / 86_400)
            await alice.wait_disconnected(dave)
        assert members.peers["dave"].status().last_error is not None
        merged = swarm.chain.model.merged_rounds
        await members.until(lambda: swarm.chain.model.merged_rounds > merged + 1)
        assert not members.includes("dave")
        await renew(1)
        await alice.wait_connected([dave])
        await members.until(lambda: members.includes("dave"))
        assert member.term == 3
        assert members.peers["dave"].status().last_error is None

    await with_members(tmp_path, test)


async def test_proposal_flooding_does_not_prevent_expulsion(tmp_path: Path) -> None:
    """Dave sends 300 signatures of one proposal, and 40 proposals, some with excessive deadlines."""

    async def test(members: Members) -> None:
        swarm, dave = members.swarm, members.swarm.keys["dave"]
        host, domain, far = swarm.network.hosts[dave.address], swarm.chain.domain, int(time.time()) + 1000

        async def publish_vote(vote: Vote, nonce: int) -> None:
            digest = signing_digest(vote, domain, keccak256)
            data = encode_invitation_or_vote(vote, another_signature(dave, digest, nonce))
            for name in ("alice", "bob", "carol"):
                await push(host, swarm.keys[name].address, "proposals", data)
            await trio.sleep(0.002)

        with members.training_paused():
            for nonce in range(300):
                await publish_vote(Vote(VoteKind.STOP, NO_ADDRESS, 0, swarm.chain.model.ballot, far), 7 + nonce)
            for number in range(40):
                deadline = far + number if number % 2 else 2 * far + MAX_PROPOSAL_LIFETIME_SECONDS
                await publish_vote(Vote(VoteKind.STOP, NO_ADDRESS, 0, swarm.chain.model.ballot, deadline), 7)
        await members.until(lambda: len(members.peers["bob"].proposals()) == MAX_PROPOSALS_PER_MEMBER)
        ballot = await members.peers["alice"].propose(VoteKind.EXPEL, target=dave.address)
        for name in ("bob", "carol"):
            await members.until(lambda name=name: ballot.vote in bodies(members.peers[name]))  # type: ignore[misc]
            (id_,) = [id_ for id_, paper in members.peers[name].proposals().items() if paper.body == ballot.vote]
            files = BallotAndInvitationStore(tmp_path / name / "papers").documents()
            assert len(files) == MAX_PROPOSALS_PER_MEMBER + 1
            assert {len(paper.signatures) for paper in files.values() if paper.body != ballot.vote} == {1}
            await members.peers[name].sign(id_)
        await members.gone["dave"].wait()

    await with_members(tmp_path, test)


def bodies(peer: SwarmPeer) -> list[object]:
    return [paper.body for paper in peer.proposals().values()]


async def test_vote_executes_after_temporary_disk_and_chain_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(papers_module, "PROPOSAL_DIRECTORY_POLL_INTERVAL", 0.1)
    papers, add, execute = (
        BallotAndInvitationStore.documents,
        BallotAndInvitationStore.add,
        InMemorySwarmContractClient.execute,
    )
    errors = iter([WrongChain("There is no contract.", ""), OSError(28, "No space left on device")])
    tried: list[Exception] = []

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    async def flaky_execute(control: InMemorySwarmContractClient, *arguments: Any) -> Any:
        for error in errors:
            tried.append(error)
            raise error
        return await execute(control, *arguments)

    async def test(members: Members) -> None:
        monkeypatch.setattr(InMemorySwarmContractClient, "execute", flaky_execute)
        with members.training_paused():
            monkeypatch.setattr(BallotAndInvitationStore, "documents", full)
            await trio.sleep(0.3)
            monkeypatch.setattr(BallotAndInvitationStore, "documents", papers)
            ballot = await members.peers["alice"].propose(VoteKind.STOP)
            monkeypatch.setattr(BallotAndInvitationStore, "add", full)
            await trio.sleep(0.3)
            monkeypatch.setattr(BallotAndInvitationStore, "add", add)
        for name in ("bob", "carol"):
            await members.until(lambda name=name: ballot.vote in bodies(members.peers[name]))  # type: ignore[misc]
            (id_,) = members.peers[name].proposals()
            await members.peers[name].sign(id_)
        await members.until(lambda: members.swarm.chain.model.phase is Phase.STOPPED)
        assert len(tried) == 2

    await with_members(tmp_path, test)


async def test_rollback_to_a_deleted_model_is_not_executed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Training could not resume from it. `swarmp2p vote` proposes without checking which models the peer has."""

    async def test(members: Members) -> None:
        swarm, alice = members.swarm, members.peers["alice"]
        model, ctx = swarm.chain.model, alice._ctx
        first = model.results[1].merged
        await members.until(lambda: members.heads("alice") > 1 and not ctx.content.has(first))
        with pytest.raises(
            BallotRefused, match="does not have the model of round 1, and other members may not have it either"
        ):
            await alice.propose(VoteKind.ROLLBACK, arg=1)
        vote = Vote(VoteKind.ROLLBACK, NO_ADDRESS, 1, model.ballot, int(time.time()) + 1000)
        ballot = Ballot(swarm.manifest.chain_id, swarm.manifest.contract, vote)
        for key in swarm.keys.values():
            ballot = ballot.signed(key, swarm.chain.domain)
        ballots = model.ballot
        await alice._participation.main_loop.proposals.submit(ballot)
        await members.until(lambda: "was approved, but this peer does not have the model of round 1" in caplog.text)
        merged = model.merged_rounds
        await members.until(lambda: model.merged_rounds > merged + 1)
        assert model.ballot == ballots

    await with_members(tmp_path, test, keep_rounds=0)
