"""The provenance of the best model: whose data it was trained on, who joined late, and which training scripts were used."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.contributions import Contribution
from swarmp2p.core.types import Address
from swarmp2p.reporting.state import DashboardState
from swarmp2p.reporting.view_model import best_round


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
    assert state.view is not None
    return state.contributions(best_round(state, state.view))


def _find_sites_in_best_model(state: DashboardState) -> set[Address]:
    """Return the members with an update in the best model from before they stopped training, if they did."""
    assert state.view is not None
    best = best_round(state, state.view)
    merges = [state.past.rounds[number] for number in state.past.lineage() if number <= best]
    return {
        owner
        for owner, each in contributions_to_best_model(state).items()
        if any(
            owner in merge.submitted and owner not in merge.excluded and merge.number < (each.since_round or best + 1)
            for merge in merges
        )
    }


def first_join_round_by_member(state: DashboardState) -> dict[Address, int]:
    """Return the round in which each member first joined."""
    return {event.member: event.round for event in reversed(state.past.happenings) if event.kind == "joined"}


def list_members_that_train(state: DashboardState) -> list[Address]:
    """Return the present and former members sorted by name, except observers (non-training members) that never
    contributed a merged update.
    """
    assert state.view is not None
    observers = {member.owner for member in state.view.members if member.is_observer}
    members = state.contributions()
    return sorted(
        (owner for owner in members if owner not in observers or members[owner].merges), key=state.display_name
    )


def sites_not_in_best_model_warning(state: DashboardState) -> str:
    """Name the sites whose data is not in the best model, or return an empty string if there are none."""
    assert state.view is not None
    best = best_round(state, state.view)
    trained = _find_sites_in_best_model(state)
    if (
        not (missing := [state.display_name(owner) for owner in list_members_that_train(state) if owner not in trained])
        or not state.view.merged_rounds
    ):
        return ""
    return (
        f"The {state.best_label} model ({f'round {best}' if best else 'the initial model'}) was not trained on the data of "
        f"{join_with_and(missing)}. It may perform worse there{' than later models do' * (best < state.view.head_round)}."
    )


def describe_provenance(state: DashboardState, changes: Sequence[TrainingScriptChange] | None) -> Iterator[str]:
    """Yield the report's sentences on how the model was trained.

    `changes` are the changes of the training script, or None if this node has no record of them.
    """
    trained = _find_sites_in_best_model(state)
    joined = first_join_round_by_member(state)
    sites = list_members_that_train(state)
    if contributors := [state.display_name(owner) for owner in sites if owner in trained]:
        yield f"The {state.best_label} model was trained on the data of {join_with_and(contributors)}."
    if warning := sites_not_in_best_model_warning(state):
        yield warning
    if late := [
        f"{state.display_name(owner)} joined in round {joined[owner]}" for owner in sites if joined.get(owner, 1) > 1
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
    sentences = [
        f"The training script was changed (change {change.number}: {', '.join([*change.files, change.cid])}).",
        f"The change was signed by {join_with_and(signers)}." * bool(signers),
        f"The reporting member saw the change approved in round {change.agreed_round}."
        * (change.agreed_round is not None),
        f"The reporting member began training with the changed script in round {change.used_round}."
        * (change.used_round is not None),
        f"The reporting member has no signature from {join_with_and(others)} for this change. A site does not "
        f"run a script change that it has not signed." * bool(others),
    ]
    return " ".join(filter(None, sentences))
