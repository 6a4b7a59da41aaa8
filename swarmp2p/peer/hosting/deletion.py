"""How a member executes the founder's order to delete an experiment.

1. `delete_home_files` releases what the journal and the IPFS records retain for its swarms, and deletes their files. The
   journal's entries and the local record go last, because either one has the salt by which the other files know a swarm.
   Every start repeats this step, so it survives a crash, and a home from a backup forgets too.
2. The garbage collector deletes the models and updates that nothing needs any more, and the store unpins them.
3. The member tells the founder in its notice, and the founder signs a receipt.

A running member first lets the downloads of the experiment's releases end, so that none arrives after the second step.
A member that is still in the deleted experiment has no other one to run. It keeps the manifest, to find the founder.
"""

import logging
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from swarmp2p.common.experiment_names import EXPERIMENTS_FOLDER
from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE
from swarmp2p.common.files import link_or_copy
from swarmp2p.common.home import (
    PERSONAL_WEIGHTS_FOLDER,
    RECORD_FOLDER,
    SAVED_MODELS_FOLDER,
    SCAN_CHECKPOINTS_FOLDER,
    Home,
    shared_evaluations_folder,
)
from swarmp2p.control.audit.record import read_record_salt
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import DeletionReceipt, Release
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.content.published_files import disown_files, has_files_to_withdraw
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.personal_weights import KEPT_PREFIX
from swarmp2p.peer.files.release_files import release_path, write_release_index
from swarmp2p.peer.files.saved_models import read_saved_swarm
from swarmp2p.peer.hosting.experiments import Restart
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.member_notices import MemberNotices
from swarmp2p.peer.hosting.orders import RETRY_DELAY
from swarmp2p.peer.round.line import LINE_FILE, LinePosition
from swarmp2p.peer.status.status_file import STATUS_FILE

_log = logging.getLogger(__name__)

_FILES_OF_A_LINE = ("trained-*", "residual*", f"{LINE_FILE}*")


def delete_home_files(home: Home, roster: Roster, current: Address, *, is_training: bool = False) -> bool:
    """Do the first step for all deleted experiments, and return whether the home still knew any. This blocks.

    `current` is the home's present swarm. While it `is_training`, the round replaces the files of the last line itself.
    """
    path = home.path
    contracts = roster.deleted
    salts = home.journal.find_swarms(contracts)  # A member may have left a swarm before it recorded anything.
    salts |= {salt for contract in contracts if (salt := read_record_salt(path, contract)) is not None}
    models = _list_deleted_releases(roster)
    disown_files(home.content, [salt.hex() for salt in salts], models)
    write_release_index(path, roster.releases.values())

    personal = path / PERSONAL_WEIGHTS_FOLDER
    _inherit_personal_layers(personal, roster, current)
    doomed = [folder for folder in path.glob(f"{EXPERIMENTS_FOLDER}/*") if _find_swarm_of(folder) in contracts]
    for model in models:
        doomed += [release_path(path, model.hex()), personal / "scored" / f"{KEPT_PREFIX}-{model.hex()}.safetensors"]
    if current in contracts:
        doomed += [path / name for name in (SAVED_MODELS_FOLDER, INITIAL_MODEL_FILE, STATUS_FILE)]
    position = LinePosition.load(path)
    if position is not None and position.salt in {salt.hex() for salt in salts} and not is_training:
        doomed += [file for pattern in _FILES_OF_A_LINE for file in path.glob(pattern)]
    for contract in contracts:
        doomed.append(shared_evaluations_folder(path, contract))
        for folder in (personal, personal / "scored", path / SCAN_CHECKPOINTS_FOLDER):
            doomed += folder.glob(f"{contract.hex()}*")
    for each in doomed:
        _remove(each)
    for salt in salts:
        home.journal.forget_swarm(salt)
    for record in [file for contract in contracts for file in path.glob(f"{RECORD_FOLDER}/{contract.hex()}*")]:
        _remove(record)
    return bool(salts)


def _list_deleted_releases(roster: Roster) -> set[Digest]:
    releases = (*roster.all_releases.values(), *roster.proposed(Release))
    return {bytes.fromhex(each.digest) for each in releases if each.contract in roster.deleted} - roster.released_models


def _find_swarm_of(folder: Path) -> Address | None:
    with suppress(SwarmError, OSError):
        return load_manifest(folder / MANIFEST_FILE).contract
    with suppress(SwarmError, OSError):
        return saved.contract if (saved := read_saved_swarm(folder)) else None
    return None


def _inherit_personal_layers(folder: Path, roster: Roster, current: Address) -> None:
    """Give the present swarm its own copy of the layers from which it has yet to start. No other member has them."""
    own = folder / f"{current.hex()}.safetensors"
    contract = current
    while current not in roster.deleted and not own.exists() and (contract := roster.origin_of(contract).source):
        if (inherited := folder / f"{contract.hex()}.safetensors").exists():
            if contract in roster.deleted:
                link_or_copy(inherited, own, flush=True)
            return


def _remove(path: Path) -> None:
    """Delete a file or a directory. A manifest goes last, so that an interrupted call finds its directory again."""
    if path.is_dir() and not path.is_symlink():
        for child in sorted(path.iterdir(), key=lambda child: child.name == MANIFEST_FILE):
            _remove(child)
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)


def delete_stored_files(home: Home, roster: Roster, store: ContentStore) -> None:
    """Do the second step for a member that runs no swarm. This blocks."""
    store.collect(home.journal.retained_files() | roster.released_models)
    with suppress(SwarmError):  # The next swarm's peer tries again, and confirms only then.
        _withdraw(home, store)


def _withdraw(home: Home, store: ContentStore) -> None:
    withdraw: Callable[[], bool] | None = getattr(store, "withdraw", None)
    if withdraw is None and has_files_to_withdraw(home.content):
        raise SwarmError(
            "Models of it are still pinned on this member's IPFS node.", "Start the peer with `ipfs` (--ipfs) once."
        )
    while withdraw is not None and withdraw():
        pass


async def execute_deletions(ctx: Context, notices: MemberNotices, *, can_restart: bool) -> None:
    """Delete what the roster says, until cancelled. Raise `Restart` if that is the member's own experiment."""
    home, me = ctx.site.home, ctx.store.me
    executed = notices.deletions[me]
    while True:
        changed = ctx.next_change_event()
        roster = ctx.site.roster.current
        if ctx.manifest.contract in roster.deleted:
            if can_restart:
                raise Restart
        elif due := {deletion.id for deletion in roster.deletions} - executed:
            try:
                await ctx.stored_models.wait_until_received(_list_deleted_releases(roster))
                delete = partial(delete_home_files, home, roster, ctx.manifest.contract, is_training=ctx.site.trains)
                had_files = await trio.to_thread.run_sync(delete)
                if had_files or roster.unconfirmed_deletions(me):
                    releases = (bytes.fromhex(each.digest) for each in roster.all_releases.values())
                    ctx.files.doomed = ctx.files.leftovers.union(releases, [ctx.config.genesis])
                    ctx.notify_change()
                    while ctx.files.doomed:
                        await ctx.wait_for_change()
                    await trio.to_thread.run_sync(_withdraw, home, ctx.content, abandon_on_cancel=True)
            except (SwarmError, OSError) as error:
                _log.warning("Could not finish the deletion of an experiment: %s (retrying)", error)
                await trio.sleep(RETRY_DELAY)
                continue
            executed |= due
            ctx.notify_change()
            ctx.documents.wake()
        await changed.wait()


async def record_deletions(
    ctx: Context, records: FounderRecords, notices: MemberNotices, on_signed: Callable[[], None]
) -> None:
    """Sign a receipt for each deletion that a member has executed, until cancelled."""
    while True:
        changed = ctx.next_change_event()
        roster = ctx.site.roster.current
        receipts = [
            DeletionReceipt(deletion.id, key)
            for key, executed in notices.deletions.items()
            if executed
            for deletion in roster.unconfirmed_deletions(key)
            if deletion.id in executed
        ]
        if receipts:
            try:
                await trio.to_thread.run_sync(records.sign, *receipts)
            except (SwarmError, OSError) as error:
                _log.warning("Could not update the swarm's roster: %s (retrying)", error)
                await trio.sleep(RETRY_DELAY)
            on_signed()
        await changed.wait()
