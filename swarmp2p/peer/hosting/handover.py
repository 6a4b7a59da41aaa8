"""The one handover from a contract to its successor, for more rounds, `start_from` and recovery alike.

1. The old contract's training ends. It has stopped, its chain is lost or stands still, or its members are paused.
2. Its `History` is read, from the chain or from a record.
3. `plan_handover` decides what the successor inherits, and `sign_handover` publishes that once it is deployed.

The successor's terms are those of the old contract, or with `start_from`, come from `stated_settings`.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

import trio

from swarmp2p.control.audit.record import Record, load_own_record, record_path
from swarmp2p.control.audit.record_writer import RecordWriter
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.handover_format import encode_handover
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Growth, Origin, Release, Restoration
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.handover import EarlierModel, EarlierTraining
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.training_summary import ModelSummary, TrainingSummary, describe_uncounted_merges
from swarmp2p.core.types import Digest
from swarmp2p.ml.auto_method.momentum import AdaptiveMomentumRule
from swarmp2p.peer.files.saved_models import Merge
from swarmp2p.peer.hosting.experiments import other_experiments
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.record.merge_counter import MergeCounter

_log = logging.getLogger(__name__)

ANCESTORS = AdaptiveMomentumRule.heads
"""The number of models before the initial one that the momentum of any rule or method reads."""


@dataclass(frozen=True, slots=True)
class History:
    """The last known state of a contract.

    Attributes:
        terms: Its manifest.
        view: That state.
        tallies: The merges that lead to the models of some rounds, by round.
        lineage: The last models that lead to the latest one, and that model itself.
    """

    terms: Manifest
    view: View
    tallies: Mapping[int, MergeTally]
    lineage: Sequence[Digest]

    @classmethod
    async def read(cls, home: Path, terms: Manifest, contract: Control, start_round: int = 0) -> Self:
        """Read a chain. `start_round` is that of a further model which the successor may start from."""
        view = await contract.state()
        tallies = {}
        for round_ in {view.head_round, view.best_round, start_round or view.head_round}:
            tally = await MergeCounter(home, terms, contract).count(replace(view, head_round=round_), asks_chain=True)
            if tally is not None:
                tallies[round_] = tally
        lineage = [view.head]
        round_ = view.head_round
        while round_ and len(lineage) <= ANCESTORS:
            round_ = (await contract.result(round_)).parent_round
            lineage.insert(0, (await contract.result(round_)).merged if round_ else terms.genesis)
        return cls(terms, view, tallies, lineage)

    @classmethod
    def of_record(cls, terms: Manifest, record: Record, start_round: int = 0) -> Self:
        """Read a record. `start_round` is that of a further model which the successor may start from."""
        view = record.history.view
        rounds = {view.head_round, view.best_round, min(start_round, view.head_round)}
        return cls(terms, view, {each: record.history.tally(each) for each in rounds}, record.lineage)

    def summarize(self, roster: Roster) -> TrainingSummary:
        earlier = roster.earlier_training(self.terms.contract, self.terms.genesis)
        return TrainingSummary(self.view, self.terms.config(), earlier, self.tallies.get(self.view.head_round))


@dataclass(frozen=True, slots=True)
class HandoverPlan:
    """The state that a successor inherits from the swarm with the terms `source`.

    Attributes:
        source: Those terms.
        origin: The source's model and its number of merges, still without the successor's contract.
        earlier: Everything else. Its digests are those in the source.
        growth: How the successor's model differs from the source's, if it does, and also still without the contract.
    """

    source: Manifest
    origin: Origin
    earlier: EarlierTraining
    growth: Growth | None = None

    @property
    def initial(self) -> EarlierModel:
        assert self.earlier.initial is not None
        return self.earlier.initial

    def with_best(self, digest: Digest | None) -> Self:
        """Return the plan with the digest that the best model has in the successor's format, or without that model."""
        best = self.earlier.best
        converted = None if best is None or digest is None else replace(best, digest=digest)
        return replace(self, earlier=replace(self.earlier, best=converted))

    def for_experiment(self, start_from: str) -> Self:
        """Return the plan for a new experiment, which counts its `rounds` from zero."""
        best = self.earlier.best
        earlier = replace(
            self.earlier,
            initial=replace(self.initial, round=0),
            best=None if best is None else replace(best, round=0),
            has_strict_votes=False,
        )
        origin = replace(self.origin, start_from=start_from, earlier_merges=0, earlier_rounds=0)
        return replace(self, origin=origin, earlier=earlier)


def plan_handover(
    terms: Manifest, roster: Roster, history: History | None, start: Merge, *, has_strict_votes: bool = False
) -> HandoverPlan:
    """Decide what the next part of an experiment inherits.

    Args:
        terms: The manifest of the swarm that it leaves.
        roster: The founder's roster.
        history: What is known of that swarm, if anything. It may end before `start`.
        start: The model to start from. Its `round` is 0 for a model from before that swarm.
        has_strict_votes: Whether the experiment began with the strict voting rule.
    """
    origin = roster.origin_of(terms.contract)
    before = roster.earlier_training(terms.contract, terms.genesis)
    ancestors = [*map(bytes.fromhex, origin.ancestors.split())]
    if history is None:
        known = before.initial or EarlierModel(terms.genesis, 0)
        known_merges = 0
        best = before.best
        is_judged = not before.needs_vote
        last_round = start.round
    else:
        summary = history.summarize(roster)
        known_merges = history.view.merged_rounds
        last_round = history.view.head_round if start.merges == known_merges else start.round

        def inherit(model: ModelSummary) -> EarlierModel:
            return _inherit_model(model, summary, history, before.merges, origin)

        best = inherit(summary.best) if summary.is_best_judged and summary.best.is_trained else None
        if start.merges > known_merges:
            known = inherit(summary.latest)
        elif (start.digest, start.round) == (summary.best.digest, summary.best.contract_round):
            known = inherit(summary.best)
        else:
            known = inherit(summary.describe_model(start.digest, start.round))
        is_judged = known == best or (known.digest == summary.latest.digest and summary.is_latest_judged)
        # Members have the predecessors of the last model that they loaded, but need not have those of the best one.
        is_last_loaded = known.digest == summary.latest.digest or start.merges < known_merges
        ancestors = _find_ancestors(known.digest, history.lineage, ancestors) if is_last_loaded else []

    initial = known
    if (unproven := start.merges - known_merges) > 0:
        tally = replace(known.tally, uncounted_merges=known.tally.uncounted_merges + unproven)
        initial = EarlierModel(start.digest, before.merges + start.merges, tally, origin.earlier_rounds + start.round)
        ancestors = [known.digest, *ancestors] if unproven == 1 else []
        is_judged = False
    elif history is None and start.digest != known.digest:  # Only the model's file is left.
        initial = best if best is not None and best.digest == start.digest else EarlierModel(start.digest, 0)
        ancestors = []
    successor_origin = Origin(
        contract=b"",
        source=terms.contract,
        merges=start.merges,
        earlier_merges=origin.earlier_merges + start.merges,
        earlier_rounds=origin.earlier_rounds + last_round,
        ancestors=" ".join(digest.hex() for digest in ancestors[:ANCESTORS]),
    )
    merges = before.merges + start.merges
    needs_vote = not is_judged and initial.number > 0
    earlier = EarlierTraining(merges, initial, best, needs_vote, has_strict_votes or before.has_strict_votes)
    return HandoverPlan(terms, successor_origin, earlier)


def plan_return(
    home: Path, terms: Manifest, roster: Roster, history: History | None, target: Release | Restoration
) -> HandoverPlan:
    """Plan a handover from the model of a release or an order, which replaces the best one. This call blocks.

    If `history` lacks the merges that lead to a release, they are counted in the records in the founder's `home`.
    """
    digest = bytes.fromhex(target.digest)
    contract_round = target.contract_round if target.contract == terms.contract and history is not None else 0
    merges = 0 if history is None else history.view.merged_rounds
    plan = plan_handover(terms, roster, history, Merge(contract_round, merges, digest))
    initial = plan.initial
    if initial.digest != digest or not initial.number:  # The model is from before the swarm `terms`.
        number = target.training_round
        first = roster.first_part(terms.contract)
        same = (each for each in roster.releases.values() if each.digest == target.digest)
        round_ = next((each.round for each in same if roster.first_part(each.contract) == first), 0)
        initial = EarlierModel(digest, number, MergeTally(uncounted_merges=number), round_)
    if initial.tally.uncounted_merges:
        tallies = [initial.tally, *_count_released_merges(home, terms, roster, digest)]
        initial = replace(initial, tally=max(tallies, key=lambda tally: tally.merges))
    if uncounted := describe_uncounted_merges(initial.tally):
        _log.warning("%s", uncounted)
    origin = plan.origin if initial.digest == plan.initial.digest else replace(plan.origin, ancestors="")
    # If nobody validates, nothing could ever replace a best model, so the latest one has to keep standing in for it.
    best = None if plan.earlier.best is None else initial
    return replace(plan, origin=origin, earlier=replace(plan.earlier, initial=initial, best=best, needs_vote=False))


async def record_released_merges(home: Path, terms: Manifest, roster: Roster, contract: SwarmContract) -> None:
    """Extend the founder's record of a swarm that it leaves, if that lacks the merge of one of the swarm's releases.

    A later return to the release has no other source for its contributions. No peer may be writing the record.
    """
    released = [each.contract_round for each in roster.releases.values() if each.contract == terms.contract]
    if not any(released):
        return
    try:
        view = await contract.state()
        writer = RecordWriter(record_path(home, terms), terms, view.salt, contract.rpc)
        await trio.to_thread.run_sync(writer.open)
        is_due = writer.round <= max(released)
        while is_due:
            for logs in await writer.read_new_logs(view.block_number):
                await writer.append(logs, confirmed=not terms.settings.confirmations)
            is_due = writer.has_more_blocks
    except (SwarmError, OSError) as error:
        _log.warning("Could not record the history of this swarm's releases: %s", error)


def _count_released_merges(home: Path, terms: Manifest, roster: Roster, digest: Digest) -> Iterator[MergeTally]:
    """Yield the merges that lead to a model, according to each swarm from which it was released."""
    releases = [each for each in roster.releases.values() if each.digest == digest.hex()]
    for release in releases:
        try:
            source = next(
                (each for each in (terms, *other_experiments(home)) if each.contract == release.contract), None
            )
            if source is None:
                continue
            earlier = roster.earlier_training(source.contract, source.genesis)
            if not release.contract_round:
                yield from (each.tally for each in (earlier.initial, earlier.best) if each and each.digest == digest)
                continue
            own = load_own_record(record_path(home, source), source).history.tally(release.contract_round)
        except (SwarmError, OSError) as error:
            _log.info("Could not count the merges of the release %s: %s", release.name, error)
            continue
        if own.head_round == release.contract_round:
            yield earlier.continue_tally(earlier.initial, own)


def _inherit_model(
    model: ModelSummary, summary: TrainingSummary, history: History, earlier_merges: int, origin: Origin
) -> EarlierModel:
    if not model.contract_round:
        return model.earlier or EarlierModel(model.digest, 0)
    tally = summary.count_contributions(model, history.tallies.get(model.contract_round))
    if tally is None:  # The founder's record ends too early.
        missing = (model.round or summary.rounds) - earlier_merges
        tally = summary.count_contributions(model, MergeTally(uncounted_merges=missing))
    assert tally is not None
    return EarlierModel(model.digest, model.round or 0, tally, origin.earlier_rounds + model.contract_round)


def _find_ancestors(model: Digest, lineage: Sequence[Digest], before_genesis: Sequence[Digest]) -> list[Digest]:
    """Return the predecessors of a model in `lineage`, newest first."""
    newest_first = [*reversed(lineage)]
    return [*newest_first[newest_first.index(model) + 1 :], *before_genesis] if model in newest_first else []


def sign_handover(records: FounderRecords, plan: HandoverPlan, successor: Manifest) -> None:
    """Tell the members what the deployed swarm `successor` inherits."""
    earlier = replace(plan.earlier, initial=replace(plan.initial, digest=successor.genesis))
    origin = replace(plan.origin, contract=successor.contract)
    if earlier.best is not None and earlier.best.digest == plan.initial.digest:
        earlier = replace(earlier, best=replace(earlier.best, digest=successor.genesis))
    if plan.growth is not None or not has_same_metric(plan.source, successor):
        earlier = replace(earlier, best=None, needs_vote=False)
    if successor.genesis != plan.initial.digest:  # The method or the rule has changed, and with it the models' tensors.
        origin = replace(origin, ancestors="")
    growth = [] if plan.growth is None else [replace(plan.growth, contract=successor.contract)]
    records.sign(origin, encode_handover(successor.contract, earlier, plan.source.rule), *growth)


def has_same_metric(one: Manifest, other: Manifest) -> bool:
    return (one.metric.name, bool(one.metric.maximize)) == (other.metric.name, bool(other.metric.maximize))
