"""The provenance of the best model: whose data it was trained on, who joined late, and which training scripts were used."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from swarmp2p.control.terms.summary import join_with_and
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


def count_updates_in_best_model(state: DashboardState) -> Counter[Address]:
    """Count, for each member, the model updates that were merged into the swarm's best model or into one of its
    ancestors.
    """
    assert state.view is not None
    updates, number = Counter[Address](), best_round(state, state.view)
    while number:
        merged = state.past.rounds[number]
        updates.update(merged.submitted.keys() - merged.excluded)
        number = state.past.parents[number]
    return updates


def first_join_round_by_member(state: DashboardState) -> dict[Address, int]:
    """Return the round in which each member first joined."""
    return {event.member: event.round for event in reversed(state.past.happenings) if event.kind == "joined"}


def list_members_that_train(state: DashboardState) -> list[Address]:
    """Return the present and former members sorted by name, except observers (non-training members) that never
    contributed a merged update.
    """
    assert state.view is not None
    observers = {member.owner for member in state.view.members if member.is_observer}
    members = state.past.people
    return sorted(
        (owner for owner in members if owner not in observers or members[owner].merged_updates), key=state.display_name
    )


def sites_not_in_best_model_warning(state: DashboardState) -> str:
    """Name the sites whose data is not in the best model, or return an empty string if there are none."""
    assert state.view is not None
    best, updates = best_round(state, state.view), count_updates_in_best_model(state)
    if (
        not (missing := [state.display_name(owner) for owner in list_members_that_train(state) if not updates[owner]])
        or not state.view.merged_rounds
    ):
        return ""
    return (
        f"The best model ({f'round {best}' if best else 'the initial model'}) was not trained on the data of "
        f"{join_with_and(missing)}. It may perform worse there than later models do."
    )


def describe_provenance(state: DashboardState, changes: Sequence[TrainingScriptChange] | None) -> Iterator[str]:
    """Yield the report's sentences on how the model was trained.

    `changes` are the changes of the training script, or None if this node has no record of them.
    """
    updates, joined, sites = (
        count_updates_in_best_model(state),
        first_join_round_by_member(state),
        list_members_that_train(state),
    )
    if contributors := [state.display_name(owner) for owner in sites if updates[owner]]:
        yield f"The best model was trained on the data of {join_with_and(contributors)}."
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
