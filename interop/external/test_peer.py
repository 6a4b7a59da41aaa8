"""A tester's peer takes part in swarms of Python members. docs/reference/protocol/peer-tests.md lists the scenarios."""

import hashlib
import math
from dataclasses import replace

import pytest
import safetensors.numpy
import trio

from interop.peer_suite.false_content import serve_forgery
from interop.peer_suite.false_offers import expect_refusal, modified_contract_code, signed_by
from interop.peer_suite.impostor import serve_as_impostor
from interop.peer_suite.sections import Section, Violation
from interop.peer_suite.staged_member import StagedMember
from interop.peer_suite.swarm import MERGER_COUNT, PATIENT_SETTINGS, PEER_SHARE
from interop.peer_suite.task import TaskLearner, expected_update, overwrite_in_each_chunk, overwrite_last_value
from swarmp2p.common.identity import Key
from swarmp2p.core import actions as act
from swarmp2p.core.decisions.ending import members_without_final_model
from swarmp2p.core.types import CHUNK_SIZE, UpdateObjectionReason
from swarmp2p.dataplane.network.interface import topic_name
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket

pytestmark = pytest.mark.external("--peer-command")

QUICK_FAILOVER = replace(PATIENT_SETTINGS, leader_timeout=1)
QUICK_OBJECTIONS = replace(PATIENT_SETTINGS, fetch_timeout=5)
ONE_SLICE = {"leaders": 1, "colluders": MERGER_COUNT - 1}
"""Terms whose quorum includes every merger, so that the peer is on duty whoever is elected."""
INVALID_UPDATES = {
    "nan": lambda update: overwrite_in_each_chunk(update, math.nan),
    "infinity": lambda update: overwrite_in_each_chunk(update, math.inf),
    # The default `max_abs` is 1e30, which float32 rounds up. Only a comparison in float64 notices the difference.
    "max_abs": lambda update: overwrite_in_each_chunk(update, -1e30),
    "header": lambda update: update.replace(b"[250,1000]", b"[1000,250]", 1),
    "size": lambda update: update + bytes(4),
}
OBJECTION_INTERVAL = 0.25
REACTION_TIME = 2.0
"""Seconds for which a round stays open after a false objection. Nothing shows that a correct peer has received it."""


async def join_and_submit(swarm):
    await swarm.admit_peer()
    await swarm.expect_update()
    await swarm.expect_role()


async def join_and_merge_twice(swarm):
    await swarm.admit_peer()
    await swarm.play_round()
    await swarm.play_round()
    await swarm.expect_update()


async def join_and_exclude(swarm, invalidate, section):
    await join_and_submit(swarm)
    faulty = swarm.members[-1]
    faulty.submit_instead(invalidate(expected_update(swarm.head, faulty.share)))
    swarm.release_updates(section, excluded=faulty)
    await swarm.expect_merge(section)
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


async def test_forged_terms(open_swarm):
    forger = Key.generate()
    async with open_swarm(founder_only=True) as swarm:
        flaw = "the founder has not signed the terms"
        await expect_refusal(swarm, flaw, Section.TERMS, lambda terms: signed_by(terms, forger))


async def test_wrong_contract_code(open_swarm):
    with modified_contract_code():
        async with open_swarm(founder_only=True) as swarm:
            await expect_refusal(swarm, "the contract does not have the released code", Section.CONTRACT)


async def test_wrong_contract_terms(open_swarm):
    async with open_swarm(founder_only=True, rounds=100) as swarm:

        def promise_fewer_rounds(terms):
            return signed_by(replace(terms, max_rounds=10), swarm.founder.context.site.key)

        await expect_refusal(swarm, "the contract was created from other terms", Section.CONTRACT, promise_fewer_rounds)


async def test_star_merge(open_swarm):
    async with open_swarm(**ONE_SLICE) as swarm:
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


@pytest.mark.parametrize("forged", ["chunk", "leaves"])
async def test_false_head(open_swarm, forged):
    async with open_swarm() as swarm:
        forgery = overwrite_last_value(swarm.head, 0.5)
        with serve_forgery(swarm.members, swarm.head, forgery, forges_leaf_list=forged == "leaves") as was_served:
            await swarm.admit_peer()
            await swarm.expect(was_served.is_set, "request the head by name from each member", Section.CONTENT)
            await swarm.expect_update(Section.CONTENT)


async def test_false_update(open_swarm):
    """An author serves other chunks than it has submitted. The true update is available, so it stays in the merge."""
    async with open_swarm() as swarm:
        update = expected_update(swarm.head, swarm.members[-1].share)
        with serve_forgery(swarm.members, update, overwrite_in_each_chunk(update, 0.5)) as was_served:
            await join_and_submit(swarm)
            swarm.release_updates(Section.CONTENT)
            if swarm.subject.merges:
                await swarm.expect(was_served.is_set, "request an update by name from its author", Section.CONTENT)
            await swarm.expect_merge(Section.CONTENT)
            await swarm.expect_update()


@pytest.mark.parametrize("kind", INVALID_UPDATES)
async def test_invalid_update(open_swarm, kind):
    """Only the mergers of the first slice see a header, and a file of another size may just appear to be unavailable."""
    options = {"header": ONE_SLICE, "size": {"settings": QUICK_OBJECTIONS}}.get(kind, {})
    async with open_swarm(**options) as swarm:
        await join_and_exclude(swarm, INVALID_UPDATES[kind], Section.EXCLUSION)


async def test_unavailable_update(open_swarm):
    """The author does not object to its own update, so the exclusion takes the objections of the two other mergers."""
    async with open_swarm(settings=QUICK_OBJECTIONS) as swarm:
        await join_and_submit(swarm)
        faulty = swarm.members[-1]
        faulty.false_digest = hashlib.sha256(b"no file").digest()
        swarm.release_updates(Section.EXCLUSION, excluded=faulty)
        await swarm.expect_merge(Section.EXCLUSION)
        await swarm.expect_update()


async def test_false_objector(open_swarm):
    """One member, which is one too few, keeps objecting to the founder's correct update for both reasons."""
    async with open_swarm() as swarm:
        objector = swarm.members[-1]
        may_merge = trio.Event()

        async def keep_objecting():
            while not may_merge.is_set():
                for reason in UpdateObjectionReason:
                    await objector.object_to(swarm.founder.address, reason)
                await trio.sleep(OBJECTION_INTERVAL)

        for member in swarm.members:
            member.delay(act.Merge, may_merge.wait)
        await join_and_submit(swarm)
        swarm.release_updates(Section.EXCLUSION)
        await swarm.expect_seal(objector)
        swarm.nursery.start_soon(keep_objecting)
        await swarm.expect_claim(Section.EXCLUSION)
        await trio.sleep(REACTION_TIME)
        may_merge.set()
        await swarm.expect_merge(Section.EXCLUSION)
        await swarm.expect_update()


async def test_long_bitmaps(open_swarm, tmp_path):
    """Ten chunks and a member index of at least 8 make `held` and `excluded` two bytes long, so their byte order matters.

    The model grows by its metadata, which leaves the task as it is. Without prefetching, the founder asks for `held`.
    """
    model = tmp_path / "padded.safetensors"
    safetensors.numpy.save_file(TaskLearner(PEER_SHARE).get_weights(), model, {"padding": "x" * 6 * CHUNK_SIZE})
    options = {"initial_model": model, "skipped_indexes": 7, "prepare": StagedMember.disable_prefetching}
    async with open_swarm(**options, **ONE_SLICE) as swarm:
        await join_and_exclude(swarm, INVALID_UPDATES["nan"], Section.MESSAGES)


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
        await swarm.expect_claim(Section.FAILOVER)
        may_merge.set()
        await swarm.expect_merge(Section.FAILOVER)
        await swarm.expect_update()


async def test_stop(open_swarm):
    async with open_swarm(rounds=1) as swarm:
        await swarm.admit_peer()
        await swarm.play_round()

        def has_confirmed():
            waiting = members_without_final_model(
                swarm.view, swarm.founder.context.store, swarm.founder.context.clock()
            )
            return swarm.peer not in waiting

        await swarm.expect(has_confirmed, "confirm that it has the final model", Section.FINAL_MODEL, may_exit=True)
        await swarm.expect(lambda: swarm.process.exit_code == 0, "exit with code 0 after the stop", Section.FINAL_MODEL)
        try:
            saved = safetensors.deserialize((swarm.process.home / "final.safetensors").read_bytes())
        except (OSError, safetensors.SafetensorError) as error:
            raise Violation(f"The peer did not save the final model: {error}.", Section.TASK) from None
        if dict(saved) != dict(safetensors.deserialize(swarm.head)):
            raise Violation("The peer saved other tensors than those of the final model.", Section.TASK)
