"""A tester's peer takes part in swarms of Python members. docs/reference/protocol/peer-tests.md lists the scenarios."""

import hashlib
import math
from dataclasses import replace

import pytest
import safetensors
import trio

from interop.peer_suite.impostor import serve_as_impostor
from interop.peer_suite.sections import Section, Violation
from interop.peer_suite.staged_member import StagedMember
from interop.peer_suite.swarm import MERGER_COUNT, PATIENT_SETTINGS
from interop.peer_suite.task import expected_update, overwrite_in_each_chunk
from swarmp2p.core import actions as act
from swarmp2p.core.messages import Claim
from swarmp2p.core.next_peer_actions import members_without_final_model
from swarmp2p.dataplane.network.interface import topic_name
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket

pytestmark = [pytest.mark.external("--peer-command"), pytest.mark.real_start]

QUICK_FAILOVER = replace(PATIENT_SETTINGS, leader_timeout=1)


async def join_and_submit(swarm):
    await swarm.admit_peer()
    await swarm.expect_update()
    await swarm.expect_role()


async def join_and_merge_twice(swarm):
    await swarm.admit_peer()
    await swarm.play_round()
    await swarm.play_round()
    await swarm.expect_update()


async def test_joining(open_swarm):
    async with open_swarm() as swarm:
        await join_and_submit(swarm)


async def test_impostor(open_swarm):
    async with open_swarm() as swarm:

        def on_request():
            swarm.report(Violation("The peer sent a request to a server without the founder's key.", Section.TICKETS))

        # With one before and one after the founder, the peer meets an impostor in whichever order it tries them.
        first, last = [await swarm.nursery.start(serve_as_impostor, swarm.folder, on_request) for _ in range(2)]
        ticket = InvitationTicket.read(swarm.ticket)
        endpoints = (("127.0.0.1", first), *ticket.endpoints, ("127.0.0.1", last))
        await swarm.admit_peer(str(replace(ticket, endpoints=endpoints)))


async def test_star_merge(open_swarm):
    """The quorum includes every merger, so the peer is on duty whoever is elected."""
    async with open_swarm(leaders=1, colluders=MERGER_COUNT - 1) as swarm:
        await join_and_merge_twice(swarm)


async def test_k_way_merge(open_swarm):
    async with open_swarm() as swarm:
        await join_and_merge_twice(swarm)


async def test_gossip(open_swarm):
    settings = replace(PATIENT_SETTINGS, gossip=True)
    async with open_swarm(settings=settings, prepare=StagedMember.drop_direct_messages) as swarm:
        await swarm.admit_peer()
        if swarm.subject.merges:
            context = swarm.founder.context
            topic = topic_name(context.manifest.chain_id, context.manifest.contract, "round")
            await swarm.expect_completion(
                lambda: context.host.wait_subscribers(topic, [swarm.peer.address]),
                f"subscribe to {topic}",
                Section.GOSSIP,
            )
        await swarm.expect_update()
        await swarm.expect_role(Section.GOSSIP)
        swarm.release_updates(Section.MERGE_RULES)
        await swarm.expect_merge(Section.GOSSIP)
        await swarm.expect_update()


async def test_restart(open_swarm):
    """The peer is killed while it holds the only copy of its submitted update."""
    async with open_swarm(prepare=StagedMember.disable_prefetching) as swarm:
        await swarm.admit_peer()
        await swarm.play_round()
        await swarm.expect_update(fetch=False)
        await swarm.process.kill()
        await swarm.expect(lambda: not swarm.connected_members, "end with its process group", Section.TASK)
        await swarm.start_peer()
        await swarm.expect_connections(Section.CRASH_SAFETY)
        await swarm.expect_update(Section.CRASH_SAFETY)
        swarm.release_updates(Section.MERGE_RULES)
        await swarm.expect_merge(Section.CRASH_SAFETY)
        await swarm.expect_update(Section.CRASH_SAFETY)


async def test_lost_leader(open_swarm):
    """Each member leads one slice. One goes offline before it merges, and only the founder still has its update."""
    async with open_swarm(settings=QUICK_FAILOVER) as swarm:
        lost = swarm.members[-1]
        lost.delay(act.Merge)
        await join_and_submit(swarm)
        swarm.release_updates(Section.MERGE_RULES)
        await swarm.expect_seal(swarm.founder)
        swarm.founder.context.content.put(expected_update(swarm.head, lost.share))
        lost.scope.cancel()
        await lost.closed.wait()
        await swarm.expect_merge(Section.FAILOVER)
        await swarm.expect_update()


async def test_invalid_update(open_swarm):
    async with open_swarm() as swarm:
        await join_and_submit(swarm)
        faulty = swarm.members[-1]
        faulty.submit_instead(overwrite_in_each_chunk(expected_update(swarm.head, faulty.share), math.nan))
        swarm.release_updates(Section.EXCLUSION, excluded=faulty)
        await swarm.expect_merge(Section.EXCLUSION)
        await swarm.expect_update()


async def test_unavailable_update(open_swarm):
    """The author does not object to its own update, so the exclusion takes the objections of the two other mergers."""
    async with open_swarm(settings=replace(PATIENT_SETTINGS, fetch_timeout=5)) as swarm:
        await join_and_submit(swarm)
        faulty = swarm.members[-1]
        faulty.false_digest = hashlib.sha256(b"no file").digest()
        swarm.release_updates(Section.EXCLUSION, excluded=faulty)
        await swarm.expect_merge(Section.EXCLUSION)
        await swarm.expect_update()


async def test_wrong_merge(open_swarm):
    """A leader signs and serves a wrong model. The honest members wait, so the peer has nothing else to copy."""
    async with open_swarm(settings=QUICK_FAILOVER) as swarm:
        *honest, liar = swarm.members
        may_merge = trio.Event()
        liar.delay(act.Merge)
        for member in honest:
            member.delay(act.Merge, may_merge.wait)
        await join_and_submit(swarm)
        expected = swarm.release_updates(Section.ATTESTING)
        await swarm.expect_seal(liar)
        await liar.vouch_for(overwrite_in_each_chunk(expected.model, 0.5))
        if swarm.subject.merges:
            await swarm.expect(
                lambda: any(isinstance(message, Claim) for message in swarm.signed), "claim a slice", Section.FAILOVER
            )
        may_merge.set()
        await swarm.expect_merge(Section.FAILOVER)
        await swarm.expect_update()


async def test_stop(open_swarm):
    async with open_swarm(rounds=1) as swarm:
        await swarm.admit_peer()
        await swarm.play_round()

        def has_confirmed():
            waiting = members_without_final_model(swarm.view, swarm.founder.context.store, swarm.view.block_timestamp)
            return swarm.peer not in waiting

        await swarm.expect(has_confirmed, "confirm that it has the final model", Section.FINAL_MODEL, may_exit=True)
        await swarm.expect(lambda: swarm.process.exit_code == 0, "exit with code 0 after the stop", Section.FINAL_MODEL)
        try:
            saved = safetensors.deserialize((swarm.process.home / "final.safetensors").read_bytes())
        except (OSError, safetensors.SafetensorError) as error:
            raise Violation(f"The peer did not save the final model: {error}.", Section.TASK) from None
        if dict(saved) != dict(safetensors.deserialize(swarm.head)):
            raise Violation("The peer saved other tensors than those of the final model.", Section.TASK)
