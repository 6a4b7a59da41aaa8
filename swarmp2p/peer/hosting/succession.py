"""The founding of a swarm that takes over from another one of the same founder."""

import logging
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import rlp
import trio

from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE
from swarmp2p.common.files import link_or_copy, write_atomically, write_file_readable_by_others
from swarmp2p.common.home import RECORD_FOLDER, Home
from swarmp2p.common.identity import ADDRESS_SIZE, Key, keccak256
from swarmp2p.control.admin.founding import Founded, complete_draft_manifest, deploy_swarm, invite
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.fees import gwei_to_wei
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import NonceManager, TransactionSender
from swarmp2p.control.terms.founder_agreement import Agreement
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.manifest_schema import hides_only_sums
from swarmp2p.control.terms.roster_facts import RETURN, AutomaticRenewal, Completion, HelpingFounder
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import WrongChain
from swarmp2p.core.types import Address, Status
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.experiments import Restart, other_experiments, prepare_staging
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.founding_session import FoundingSession, Proposal, RosterFoundingSession
from swarmp2p.peer.hosting.handover import HandoverPlan, record_released_merges, sign_handover
from swarmp2p.peer.hosting.model_conversion import convert_like
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NodeSettings
from swarmp2p.peer.hosting.stated_settings import count_awaited_trainers
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBERSHIP_DAYS
from swarmp2p.peer.state.model_files import ScratchFiles

_log = logging.getLogger(__name__)

_MAX_DEPLOYMENTS = 3
"""A swarm with rewards deploys its policy and its treasury first."""


async def deploy_experiment(
    home: Home,
    draft: Manifest,
    model: Path,
    store: ContentStore | None,
    write: Callable[[Founded], None],
    session: FoundingSession | None = None,
) -> Manifest:
    """Deploy a swarm at an address that none of this founder's swarms has had, on any chain.

    Records, orders and approvals name a swarm by its address. That follows from the founder's nonce, which starts again
    on a new or restored chain. A swarm with co-founders needs the `session` that collects their agreements.
    """
    agreements: list[Agreement] = []
    if session is not None:
        terms = await trio.to_thread.run_sync(complete_draft_manifest, draft, model)
        founders, agreements = await session.collect_agreements(terms)
        draft = replace(draft, founders=founders)
    roster = FounderRecords(home.path, home.key).roster.current
    used = {terms.contract for terms in other_experiments(home.path)}
    used |= {contract for move in roster.moves.values() for contract in (move.previous, move.contract)}
    used |= roster.origins.keys()
    used_names = {contract.hex() for contract in used} | {path.stem for path in home.path.glob(f"{RECORD_FOLDER}/*")}
    if used_names:
        await _skip_used_addresses(draft, home.key, used_names)
    return (await deploy_swarm(draft, home, model, agreements, content=store, write=write)).manifest


async def _skip_used_addresses(draft: Manifest, key: Key, used: Collection[str]) -> None:
    def is_used(nonce: int) -> bool:
        return keccak256(rlp.encode([key.address, nonce]))[-ADDRESS_SIZE:].hex() in used

    async with RpcClient(draft.rpc, round_trip=draft.settings.round_trip) as rpc:
        rpc.max_gas_price = gwei_to_wei(draft.settings.max_gas_price)
        sender = TransactionSender(rpc, key.secret, load_compiled_contract())
        while True:
            nonce = await NonceManager(rpc, key.address).mined_count()
            if not any(map(is_used, range(nonce, nonce + _MAX_DEPLOYMENTS))):
                return
            await fund(rpc, key.address)
            await sender.send(f"skip:{nonce}", key.address, b"")


async def invite_founder(
    records: FounderRecords,
    terms: Manifest,
    folder: Path,
    max_weight: int,
    session: RosterFoundingSession | None = None,
) -> None:
    """Store the founder's own invitation to its new swarm in `folder`. The co-founders of a `session` must sign it."""
    if terms.max_rounds == UNLIMITED_ROUNDS:
        records.sign(AutomaticRenewal(terms.contract))
    if session is None:  # The members depend on this node, so its membership must outlast theirs.
        key = records.key
        invitation = await invite(terms, key, key.address, max_weight=max_weight, days=MAX_MEMBERSHIP_DAYS)
    else:
        invitation = await session.collect_invitation(terms, is_observer=not max_weight)
    write_atomically(folder / INVITATION_FILE, invitation.to_json().encode())


def waiting_for(terms: Manifest, trainers: int, *, has_grown: bool = False) -> Manifest:
    """Return the terms of a swarm to which this many training members are expected to follow.

    The first round has no timeout, so it waits for no more members than before. The masked sums of a table need
    every site. Members that were promised a sum of three gains do not come to share their gains with one other.
    If the model `has_grown`, each member needs new code, and rounds without the late ones would forget their data.
    """
    if hides_only_sums(terms.rule):
        return replace(terms, initial_members=max(trainers, terms.initial_members))
    expected = trainers if has_grown else count_awaited_trainers(trainers, terms.max_rounds)
    members = max(min(expected, terms.initial_members), terms.min_updates, terms.q)
    if terms.asks_for_sums and members <= 2 < terms.initial_members:
        terms = replace(terms, metric=replace(terms.metric, report="votes"))
    return replace(terms, initial_members=members)


def count_last_trainers(view: View, revoked: Collection[Address]) -> int:
    """Count the members whose updates the last merge has included, and who may still train."""
    return sum(
        view.included >> member.index & 1
        for member in view.members
        if member.status.enrolled and member.owner not in revoked
    )


async def hand_over(
    ctx: Context,
    records: FounderRecords,
    name: str,
    terms: Manifest,
    model: Path,
    plan: HandoverPlan,
    report: Callable[[str], object],
) -> NoReturn:
    """Found a swarm on a running founder's chain, order the members to follow, and raise `Restart`.

    Members follow only a swarm that the founder runs, so one that a crash leaves behind is never used.

    Args:
        ctx: The founder's peer.
        records: Its records.
        name: The experiment that the swarm becomes.
        terms: Its settings. Their contract, chain and initial model are replaced.
        model: Its initial model, including any state of the merge rule.
        plan: What else it inherits.
        report: Receives progress messages.
    """
    home = ctx.site.home
    assert isinstance(ctx.contract, SwarmContract)
    await keep_expulsions(records, ctx.contract, ctx.manifest, home.path)
    folder = prepare_staging(home.path, name)
    initial = folder / INITIAL_MODEL_FILE
    initial.unlink(missing_ok=True)
    await trio.to_thread.run_sync(lambda: link_or_copy(model, initial, flush=True))
    own = ctx.manifest
    draft = replace(terms, agreement=(), rpc=own.rpc, bootstrap=own.bootstrap, settings=own.settings)

    def write(founded: Founded) -> None:
        successor = founded.manifest.contract
        sign_handover(records, plan, founded.manifest)
        if (order := records.roster.current.open_order(own.contract)) is not None and order.action == RETURN:
            # A revoked key gets no invitation to the successor, so the members need not expel it there.
            subjects = [str(order.id), *(key.hex() for key in records.roster.current.unexpelled)]
            records.sign(*(Completion(subject, took_effect=True) for subject in subjects))
        if plan.origin.start_from:  # It replaces the present swarm as the first part of its experiment.
            roster = records.roster.current
            if (stated := roster.stated_settings(own.contract)) is not None:
                records.sign(replace(stated, contract=successor))
            if roster.has_helping_founder(own.contract):
                records.sign(HelpingFounder(successor))
        for previous in {own.contract, plan.source.contract}:
            records.record_move(previous, founded.manifest, name, is_ordered=True)

    max_weight = Invitation.load(home.path / INVITATION_FILE).invite.max_weight
    with ExitStack() as stack:
        session = None
        if len(draft.founders) > 1:
            assert ctx.tls is not None  # The co-founders have come through its ticket server.
            proposal = Proposal(name, plan.origin.earlier_merges, initial)
            session = RosterFoundingSession(folder / MANIFEST_FILE, records, draft, proposal, report)
            stack.enter_context(session.serving(ctx.tls.relay))
        founded = await deploy_experiment(home, draft.with_contract(0, b""), initial, ctx.content, write, session)
        await invite_founder(records, founded, folder, max_weight, session)
    NodeSettings.load(home.path).save_chain(folder)
    write_file_readable_by_others(folder / MANIFEST_FILE, render(founded))
    await ctx.hooks.prepare_to_restart()
    await ctx.hooks.close_record()
    await record_released_merges(home.path, own, records.roster.current, ctx.contract)
    raise Restart(name)


def store_best_model(
    plan: HandoverPlan, best: Path | None, initial: Path, rule: Rule, store: ContentStore
) -> HandoverPlan:
    """Store the best model as a successor needs it, and return the plan with its digest. This call blocks.

    Args:
        plan: What the successor inherits.
        best: The founder's copy of the best model, if it has one.
        initial: The successor's initial model.
        rule: Its merge rule.
        store: The founder's content store.
    """
    earlier_best = plan.earlier.best
    if earlier_best is None or earlier_best.digest == plan.initial.digest:
        return plan
    with initial_model_file(rule, initial) as genesis:
        if best is not None:
            with ScratchFiles(store.scratch) as scratch:
                return plan.with_best(store.put(convert_like(best, scratch.new_path(), genesis)).digest)
        if read_schema(genesis).digest == plan.source.schema:  # The members have it.
            return plan
    _log.warning(
        "The founder lacks the best model, of round %d, and cannot convert it for the new experiment. The best model is "
        "chosen again",
        earlier_best.number,
    )
    return plan.with_best(None)


async def keep_expulsions(records: FounderRecords, contract: SwarmContract, terms: Manifest, home: Path) -> None:
    """Copy the expulsions on the chain of the swarm `terms` into the roster, which outlives that chain."""
    keys = [admission.key for admission in records.roster.current.current_admissions]
    expelled = {key for key in keys if (await contract.member(key)).status is Status.BARRED}
    records.revoke_expelled(expelled | await find_expelled(contract, terms, home, keys))


async def find_expelled(
    contract: SwarmContract, terms: Manifest, home: Path, keys: Collection[Address]
) -> set[Address]:
    """Return those of `keys` that a home's other experiments have expelled, on the chain of the swarm `terms`."""
    expelled = set()
    for other in await trio.to_thread.run_sync(other_experiments, home):
        if other.chain_id == terms.chain_id:
            client = SwarmContract(contract.rpc, other.contract, Key.generate().secret)
            with suppress(WrongChain):  # Two chains can have one ID.
                expelled |= {key for key in keys if (await client.member(key)).status is Status.BARRED}
    return expelled
