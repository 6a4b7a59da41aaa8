"""The provenance of the best model: whose data it was trained on, who joined late, and which training scripts were used."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.contributions import Contribution
from swarmp2p.core.training_summary import describe_round
from swarmp2p.core.types import Address
from swarmp2p.reporting.state import DashboardState


@dataclass(frozen=True, slots=True)
class TrainingScriptChange:
    """An agreed change of the training script, as one member's node recorded it. The chain has no record of these.

    Attributes:
        number: The change's number.
        cid: The CID of the new script's list of files.
        files: How the files differ from those that this member had, such as "train.py is changed".
        signers: The members known to have signed it.
        agreed_round: The round in which this node first saw enough signatures, or None if that was not recorded.
        used_round: The round in which this node began to train with it, or None if it did not or that was not recorded.
    """

    number: int
    cid: str
    files: Sequence[str]
    signers: Sequence[Address]
    agreed_round: int | None
    used_round: int | None


def contributions_to_best_model(state: DashboardState) -> dict[Address, Contribution]:
    return state.contributions(state.summarize().best)


def _find_sites_in_best_model(state: DashboardState) -> set[Address]:
    """Return the members with an update in the best model from before they stopped training, if they did."""
    model = state.summarize().best
    best = model.contract_round
    earlier = {} if model.earlier is None else model.earlier.tally.members
    inherited = {bytes.fromhex(owner) for owner, counts in earlier.items() if counts.merges > counts.unchanged_merges}
    contributions = contributions_to_best_model(state)
    merged = set(inherited)
    if (checkpoint := state.past.checkpoint) is not None and best >= checkpoint.view.head_round:
        counted = state.past.tally(best).members.items()
        merged |= {bytes.fromhex(owner) for owner, counts in counted if counts.merges > counts.unchanged_merges}
    for number in takewhile(lambda number: number <= best, state.past.lineage()):
        merge = state.past.rounds[number]
        merged.update(
            owner
            for owner in merge.submitted.keys() - merge.excluded
            if owner in contributions and number < (contributions[owner].since_round or best + 1)
        )
    return merged - {owner for owner, each in contributions.items() if each.only_evaluates}


def first_join_round_by_member(state: DashboardState) -> dict[Address, int]:
    """Return the contract's round in which each member first joined, unless that was before a checkpoint."""
    joined = {event.member: event.round for event in reversed(state.past.happenings) if event.kind == "joined"}
    earlier = {} if state.past.checkpoint is None else state.past.checkpoint.tally.members
    return {owner: round_ for owner, round_ in joined.items() if owner.hex() not in earlier}


def first_training_round_by_member(state: DashboardState) -> dict[Address, int | None]:
    """Return the training's round in which each member first joined.

    Earlier contracts pass on only counts. So it is None for a member that may have missed the start of one of them.
    """
    summary = state.summarize()
    joined = {
        owner: summary.round_in_progress(max(1, round_)) for owner, round_ in first_join_round_by_member(state).items()
    }
    if (initial := state.earlier.initial) is None:
        return joined
    tally = initial.tally
    if tally.uncounted_merges or not tally.merges:
        joined = dict.fromkeys(joined)
    for owner, counts in tally.members.items():
        is_from_start = counts.possible_merges == tally.merges and not tally.uncounted_merges
        joined[bytes.fromhex(owner)] = 1 if is_from_start else None
    return joined


def list_members_that_train(state: DashboardState) -> list[Address]:
    """Return the present and former members sorted by name, except observers (non-training members) that never
    contributed a merged update.
    """
    assert state.view is not None
    members = state.contributions()
    observers = {owner for owner, each in members.items() if each.role == "observes" and owner not in state.past.people}
    observers |= {member.owner for member in state.view.members if member.is_observer}
    return sorted(
        (owner for owner in members if owner not in observers or members[owner].merges), key=state.display_name
    )


def sites_not_in_best_model_warning(state: DashboardState) -> str:
    """Name the sites whose data is not in the best model, or return an empty string if there are none."""
    summary = state.summarize()
    best = summary.best
    trained = _find_sites_in_best_model(state)
    missing = [state.display_name(owner) for owner in list_members_that_train(state) if owner not in trained]
    # Any site may have been in the merges whose history was not passed on.
    is_history_known = best.round is not None and not state.count_merges(best).uncounted_merges
    if not (missing and summary.rounds and is_history_known):
        return ""
    origin = describe_round(best.round) if best.is_trained else "the initial model"
    comparison = " than later models do" if (best.round or 0) < (summary.latest.round or 0) else ""
    return (
        f"The {state.best_label} model ({origin}) was not trained on the data of {join_with_and(missing)}. It may perform "
        f"worse there{comparison}."
    )


def describe_provenance(state: DashboardState, changes: Sequence[TrainingScriptChange] | None) -> Iterator[str]:
    """Yield the report's sentences on how the model was trained.

    `changes` are the changes of the training script, or None if this node has no record of them.
    """
    trained = _find_sites_in_best_model(state)
    joined = first_training_round_by_member(state)
    sites = list_members_that_train(state)
    if contributors := [state.display_name(owner) for owner in sites if owner in trained]:
        yield f"The {state.best_label} model was trained on the data of {join_with_and(contributors)}."
    if warning := sites_not_in_best_model_warning(state):
        yield warning
    if late := [
        f"{state.display_name(owner)} joined in round {joined[owner]}"
        for owner in sites
        if (joined.get(owner) or 1) > 1
    ]:
        yield f"Not all sites took part from the start: {join_with_and(late)}."
    if state.manifest.program is None:
        return
    yield f"The founders agreed on the training script with this content identifier (CID): {state.manifest.program}."
    if changes is None:
        yield (
            "Training script changes are not recorded on the blockchain, and the member that generated this "
            "report keeps no record of them."
        )
    elif not changes:
        yield "The member that generated this report has recorded no changes to the training script."
    for change in changes or ():
        yield _describe_script_change(state, change, sites)
    if changes and len({entry.number for entry in changes}) < max(entry.number for entry in changes):
        yield (
            "Some numbered training script changes are missing from this list. Either they were not approved, "
            "or the member that generated this report was absent."
        )


def _describe_script_change(state: DashboardState, change: TrainingScriptChange, sites: Sequence[Address]) -> str:
    signers = [state.display_name(owner) for owner in sites if owner in change.signers]
    others = [state.display_name(owner) for owner in sites if owner not in change.signers]
    summary = state.summarize()
    agreed, used = (
        None if each is None else summary.round_in_progress(each) for each in (change.agreed_round, change.used_round)
    )
    sentences = [
        f"The training script was changed (change {change.number}: {', '.join([*change.files, change.cid])}).",
        f"The change was signed by {join_with_and(signers)}." * bool(signers),
        f"The reporting member saw the change approved in round {agreed}." * (agreed is not None),
        f"The reporting member began training with the changed script in round {used}." * (used is not None),
        f"The reporting member has no signature from {join_with_and(others)} for this change. A site does not "
        f"run a script change that it has not signed." * bool(others),
    ]
    return " ".join(filter(None, sentences))
