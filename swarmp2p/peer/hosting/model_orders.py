"""A founder's decisions about models: a release, a return to an earlier model, and the deletion of an experiment.

Like `FounderRecords`, these functions block, and work on a home whether or not a peer is running there. Each one refuses
what could not be executed before it signs anything.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from statistics import median_low

from multiformats import CID

from swarmp2p.common.experiment_names import (
    EXPERIMENTS_FOLDER,
    current_experiment,
    experiment_folder,
    require_valid_experiment_name,
)
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.control.audit.record import load_own_record, record_path
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import RETURN, Deletion, GoodModel, Release, Restoration
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ConfigError, ContentUnavailable, SwarmError
from swarmp2p.core.types import Phase
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.files.release_files import (
    LAST_GOOD_MODEL,
    NEWEST_RELEASE,
    RESERVED_NAMES,
    is_intact,
    is_release_name,
    release_path,
    store_release_file,
    write_release_index,
)
from swarmp2p.peer.files.saved_models import (
    MODEL_KINDS,
    HeldModel,
    list_saved_models,
    parse_model_kind,
    read_model_rounds,
    read_saved_swarm,
)
from swarmp2p.peer.hosting.experiments import other_experiments
from swarmp2p.peer.hosting.founder_records import FounderRecords

# Releases


def release_model(
    records: FounderRecords, terms: Manifest, name: str, which: str | CID | None, held: HeldModel | None = None
) -> Release:
    """Implement `SwarmPeer.release`. `held` is the model that `which` names, if a running peer has found it."""
    if not is_release_name(name):
        raise ConfigError(
            f"Invalid name for a release: {name!r:.60}.",
            "Use 1 to 40 lowercase letters, digits, dots, dashes and underscores, starting with a letter or a digit, and "
            f"none of {', '.join(RESERVED_NAMES)}.",
        )
    roster = records.roster.refresh()
    release = _describe_release(records, terms, name, which, held)
    if (taken := roster.all_releases.get(name)) is not None:
        if taken.digest == release.digest and name in roster.releases:
            return taken
        subject = cid_text(bytes.fromhex(taken.digest), taken.size) if name in roster.releases else "a deleted model"
        raise ConfigError(f"The release {name} is {subject}, and a name never changes its model.", "Choose a new name.")
    records.sign(release)
    write_release_index(records.home, records.roster.current.releases.values())
    return release


def _describe_release(
    records: FounderRecords, terms: Manifest, name: str, which: str | CID | None, held: HeldModel | None
) -> Release:
    """Return the fact for a new release. Unless its name is taken, its file is kept from now on."""
    roster = records.roster.current
    if held is None and which is not None and (earlier := find_release(roster, str(which))) is not None:
        require_release_file(records, earlier)
        return replace(earlier, id=records.next_id(), name=name)
    while True:
        model = held or _find_saved_model(records, terms, which)
        try:
            if name not in roster.all_releases:
                store_release_file(records.home, model.digest, model.path)
            break
        except FileNotFoundError:  # The running peer has just replaced it.
            held = None
    return Release(
        id=records.next_id(),
        name=name,
        contract=terms.contract,
        digest=model.digest.hex(),
        size=terms.size,
        rule=terms.rule,
        contract_round=model.rounds.contract_round,
        round=model.rounds.round,
        training_round=model.rounds.training_round,
        is_public=terms.public is True,
    )


def find_release(roster: Roster, which: str) -> Release | None:
    """Return the release that `which` names, also by its CID."""
    for release in roster.releases.values():
        if which in (NEWEST_RELEASE, release.name, cid_text(bytes.fromhex(release.digest), release.size)):
            return release
    return None


def require_release_file(records: FounderRecords, release: Release) -> None:
    if not is_intact(release_path(records.home, release.digest), bytes.fromhex(release.digest)):
        raise ContentUnavailable(
            f"The founder has no intact copy of the release {release.name}, so nothing was ordered.",
            "Run the founder's peer together with a member that has it, and try again.",
        )


def _find_saved_model(records: FounderRecords, terms: Manifest, which: str | CID | None) -> HeldModel:
    home = records.home
    is_kind = which is None or which in (*MODEL_KINDS, "head")
    kinds = [parse_model_kind(None if which is None else str(which), terms.default_model)] if is_kind else MODEL_KINDS
    saved = None
    while saved != (saved := [each for kind in kinds for each in list_saved_models(home, kind)]):
        if (swarm := read_saved_swarm(home)) is None or swarm.contract != terms.contract:
            break
        for digest, path in saved[:1] if is_kind else saved:
            rounds = read_model_rounds(home, digest)
            if (is_kind or cid_text(digest, terms.size) == str(which)) and is_intact(path, digest):
                return HeldModel(path, digest, rounds)
    if is_kind:
        raise ContentUnavailable(
            f"The founder has no {kinds[0]} model of this experiment to release.",
            "Run its peer until the members have merged one.",
        )
    raise ContentUnavailable(
        f"The founder holds no model or release {str(which)!r:.70}, so nothing was released.",
        'Pass "best", "latest", an earlier release, or the CID of the model that models() has yielded last.',
    )


# The way back


def roll_back(
    records: FounderRecords, terms: Manifest, view: View, which: str | None, *, leaving: Collection[str] = ()
) -> None:
    """Implement `SwarmPeer.roll_back`. `leaving` are the names of members that are about to be revoked."""
    roster = records.roster.refresh()
    gone = roster.revoked | {key for key, name in roster.names.items() if name in leaving}
    reports = [each for each in roster.good_models(terms.contract) if each.key not in gone]
    trainers = [each for each in view.members if each.status.enrolled and not each.is_observer]
    remaining = sum(each.owner not in gone for each in trainers)
    if which is None:  # One member's report is no reason to discard the others' progress.
        which = LAST_GOOD_MODEL if reports and 2 * len(reports) >= remaining else "best"
    if which == "best":
        records.roll_back(terms.contract, view, terms.contracts)
        return
    target = _choose_good_model(reports) if which == LAST_GOOD_MODEL else _choose_release(records, terms, which)
    if view.phase is Phase.STOPPED or view.merged_rounds >= view.max_rounds:
        raise ConfigError(
            "Cannot roll back, because the swarm has stopped.",
            "Continue the swarm first, or start a new experiment from a release with `start_from`.",
        )
    if terms.rewards is not None:
        raise ConfigError(
            "A swarm with rewards can return only to its best model, because its treasury is bound to its contract.",
            'Pass "best", or start a new experiment from a release with `start_from`.',
        )
    order = Restoration(
        id=records.next_id(),
        contract=terms.contract,
        action=RETURN,
        arg=view.max_rounds,
        round=view.head_round,
        ballot=view.ballot,
        digest=target.digest,
        contract_round=target.contract_round if target.contract == terms.contract else 0,
        training_round=target.training_round,
        release=target.name if isinstance(target, Release) else "",
    )
    present = roster.open_order(terms.contract)
    if not (isinstance(present, Restoration) and (present.digest, present.release) == (order.digest, order.release)):
        records.sign_order(order)
    write_release_index(records.home, records.roster.current.releases.values())


def _choose_good_model(reports: list[GoodModel]) -> GoodModel:
    """Take the median, so that one member can neither keep the damage nor discard all training."""
    if not reports:
        raise ContentUnavailable(
            "No member has kept a last good model, because the best one has not collapsed for any.",
            'Roll back to "best" or to a release.',
        )
    return reports[median_low(range(len(reports)))]


def _choose_release(records: FounderRecords, terms: Manifest, which: str) -> Release:
    roster = records.roster.current
    if (release := find_release(roster, str(which))) is None:
        names = ", ".join(roster.releases)
        raise ConfigError(
            f"Cannot roll back to {which!r:.70}, because no release has that name.",
            f'Pass "best", "good" for the last good model, or a release{names and ": "}{names:.300}.',
        )
    require_release_file(records, release)
    if read_schema(release_path(records.home, release.digest)).digest != terms.schema:
        raise ConfigError(
            f"Cannot roll back to the release {release.name}, because this experiment's model has other tensors or classes.",
            f"To serve it again, release it under a new name. To train from it, start a new experiment with "
            f'start_from="{current_experiment(records.home)}:{release.name}".',
        )
    return release


# Deletions


def delete_experiment(records: FounderRecords, terms: Manifest, name: str) -> None:
    """Implement `SwarmPeer.delete_experiment`."""
    from swarmp2p.peer.hosting.cofounder import find_expelled_in  # Small devices do without it.

    home, roster = records.home, records.roster.refresh()
    require_valid_experiment_name(name)
    known = {move.contract for move in roster.moves.values() if move.name == name} - roster.deleted
    if (stored := experiment_folder(home, name) / MANIFEST_FILE).exists():
        known.add(load_manifest(stored).contract)
    # An experiment's earlier parts are stored as NAME.1, NAME.2 and so on, and only the first has no move.
    parts = {*roster.origins, *(origin.source for origin in roster.origins.values()), *known}
    first_parts = {*map(roster.first_part, known)}
    contracts = {contract for contract in parts if roster.first_part(contract) in first_parts}
    if name == current_experiment(home) or terms.contract in contracts:
        raise ConfigError(
            f"Cannot delete the experiment {name!r}, because the swarm is running it.",
            "Start another one first, by passing a new name as `experiment`. To forget a member, revoke it, and omit "
            "`start_from`.",
        )
    if not contracts - roster.deleted:
        if any(deletion.name == name for deletion in roster.deletions):
            return
        folders = {path.parent.name for path in home.glob(f"{EXPERIMENTS_FOLDER}/*/{MANIFEST_FILE}")}
        raise ConfigError(
            f"{home} has no experiment {name!r}.",
            f"Its earlier experiments are: {', '.join(sorted(folders)) or 'none'}.",
        )
    for manifest in other_experiments(home):  # An expulsion must outlast the record in which it stands.
        if manifest.contract in contracts:
            with suppress(SwarmError):
                records.revoke_expelled(find_expelled_in(load_own_record(record_path(home, manifest), manifest)))
    records.sign(Deletion(records.next_id(), name, " ".join(sorted(contract.hex() for contract in contracts))))
