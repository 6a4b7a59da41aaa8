"""The step from one fit of a table to the next: `swarmp2p open --again` and `swarmp2p accept --again`.

Each fit is a swarm of its own. A site moves the earlier one's files to `fits/N/`, and keeps its key and its tickets. The
commands then found the next swarm as they did the first, so every site reviews and signs the new list of partners.
"""

import difflib
import os
import shutil
from collections.abc import Collection, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p.common.default_outputs import WRITTEN_FILES_RECORD
from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    BEST_MODEL_FILE,
    BUILTIN_BLOCKCHAIN_DIR,
    INITIAL_MODEL_FILE,
    MANIFEST_FILE,
    PEER_HOME_DIR,
    STUDIES_DIR,
    TRAINING_SCRIPT_DIR,
    TRAINING_SCRIPT_FILE,
)
from swarmp2p.common.home import KEY_FILE, Home
from swarmp2p.common.liveness import running_since
from swarmp2p.common.member_names import names_file, read_names, with_names
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, parse_manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.summary import review as describe_terms
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.ml.boosting.model import Stage
from swarmp2p.peer.hosting.experiments import forget_transactions
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.issued_tickets import TICKETS_DIR
from swarmp2p.peer.hosting.local_chain import begin_validator_chain
from swarmp2p.peer.hosting.node_settings import NODE_SETTINGS_FILE, NodeSettings
from swarmp2p.peer.hosting.offered_terms import OFFERED_TERMS_NAME
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from swarmp2p.programs.earlier_fits import EARLIER_FITS_FILE, FITS_DIR, count_earlier_fits
from swarmp2p.programs.program_kinds import kind_of
from swarmp2p.programs.project_dir import (
    BASELINE_MODEL_FILE,
    COMPLIANCE_REVIEW_FILE,
    TRAINING_SCRIPT_VERSIONS_DIR,
    ProjectDir,
)
from swarmp2p.programs.study_run import has_studies
from swarmp2p.programs.table_program import uses_default_model
from swarmp2p.project.fits.decisions import Decisions
from swarmp2p.project.fits.earlier_recipe import describe_earlier_recipe
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.reporting.fit_stage import read_saved_stage

_FILES_OF_ONE_FIT = (
    MANIFEST_FILE,  # It leaves first, so that no node starts with the files of two fits.
    names_file(Path(MANIFEST_FILE)).name,
    INITIAL_MODEL_FILE,
    BEST_MODEL_FILE,
    BASELINE_MODEL_FILE,
    COMPLIANCE_REVIEW_FILE,
    "report",
)
_LASTING_HOME_FILES = (
    *(KEY_FILE, "lock", ".gitignore", "journal.sqlite", "sent.sqlite", BUILTIN_BLOCKCHAIN_DIR),
    *(NODE_SETTINGS_FILE, TICKETS_DIR, ACCEPTED_MEMBERSHIP_OFFER_FILE, "relays.json", "addresses.json"),
    *(EARLIER_FITS_FILE, TRAINING_SCRIPT_VERSIONS_DIR, "packages", "bytecode", "events.jsonl", "table_codes.json"),
    WRITTEN_FILES_RECORD,
)
"""The beginnings of the names that belong to the site. SQLite adds suffixes to its files."""
_SAME_SPLIT_WARNING = (
    "Warning: The script does not use `read_table(by_patient=True)` with `split_patients`, so it may train on the same "
    "patients as before. By comparing the two fits, members could then recover the patients who were added or have left."
)


def begin_next_fit_as_founder(folder: ProjectDir, home: Path, partners: Collection[str], *, has_stopped: bool) -> str:
    """Put the current fit aside, and make the partners' tickets valid again. Return a message for the user.

    An interrupted command is resumed by repeating it. So a later fit stays if it can still finish with these `partners`.

    Raises:
        ConfigError: If the project cannot be fitted again.
        HomeLocked: If its node is still running.
    """
    _require_table_project(folder, home)
    contract = load_manifest(folder / MANIFEST_FILE).contract
    question = Decisions(home, contract).read_question()
    has_changed_table = question is not None and not question.choices
    is_stuck = has_changed_table or bool(describe_earlier_recipe(folder / INITIAL_MODEL_FILE))
    has_ended = has_stopped or is_stuck or read_saved_stage(home, contract) is Stage.FINISHED
    if count_earlier_fits(home) and not has_ended and {*partners} == {*NodeSettings.load(home).partners}:
        return (
            "The current fit has not ended, so it continues. To give it up, the members first run `swarmp2p vote stop`."
        )
    with Home.open(home, create=False) as opened:
        return _put_fit_aside(folder, opened)


def begin_next_fit_as_partner(folder: ProjectDir, ticket: InvitationTicket) -> str:
    """Put the current fit aside if the founder offers another one, with the errors of `begin_next_fit_as_founder`."""
    _require_table_project(folder, folder / PEER_HOME_DIR)
    with Home.open(folder / PEER_HOME_DIR, create=False) as home:
        trio.run(_require_new_offer, folder, home, ticket)
        return _put_fit_aside(folder, home)


def describe_changed_terms(folder: ProjectDir, terms: Manifest, names: Mapping[Address, str]) -> str:
    """Return the lines in which a swarm's summary differs from that of the site's previous fit, or an empty string."""
    if not (count := count_earlier_fits(folder / PEER_HOME_DIR)):
        return ""
    path = folder / FITS_DIR / str(count) / MANIFEST_FILE
    if not path.exists():
        return f"The terms may differ from those of the earlier fit, whose {MANIFEST_FILE} is missing."
    earlier = load_manifest(path)
    # The first line identifies the swarm, and each fit has an untrained model of its own.
    earlier = replace(earlier, genesis=terms.genesis, size=terms.size)
    _, *before = describe_terms(earlier, {**read_names(names_file(path)), **names})
    _, *after = describe_terms(
        terms, {owner: name if owner in earlier.founders else f"{name} (new)" for owner, name in names.items()}
    )
    changes = [line for line in difflib.unified_diff(before, after, n=0) if line.startswith(("- ", "+ "))]
    if not changes:
        return ""
    lines = ["These terms differ between the earlier fit (-) and this one (+):", *changes]
    if earlier.program != terms.program:
        lines.append(
            f"The founder has changed the script or the columns. The earlier files are in {FITS_DIR}/{count}/"
            f"{TRAINING_SCRIPT_DIR}."
        )
    if earlier.masked and not terms.masked:
        lines.append(
            "Warning: Unlike the earlier fit, this one has no secure aggregation. Members see your site's own sums."
        )
    return "\n".join(lines)


def finish_interrupted_move(folder: ProjectDir) -> None:
    """Complete a step to the next fit that a crash has interrupted."""
    if read_saved_command_state(folder / PEER_HOME_DIR / EARLIER_FITS_FILE).get("is_moving"):
        with Home.open(folder / PEER_HOME_DIR, create=False) as home:
            _move_fit(folder, home)


def _require_table_project(folder: ProjectDir, home: Path) -> None:
    files = TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR).files
    if not (uses_default_model(files) or describe_earlier_recipe(folder / INITIAL_MODEL_FILE)):
        raise ConfigError(
            "--again applies only to the default model for tables.",
            kind_of(files).change_hint or "To train another model further, use `swarmp2p vote reopen`.",
        )
    if home != (folder / PEER_HOME_DIR).resolve():
        raise ConfigError(f"--again needs the project's own home directory, {PEER_HOME_DIR}/.", "Omit --home.")
    if has_studies(folder.path):
        raise ConfigError(
            "This site has studies, which depend on the project's first swarm.",
            "To fit again, propose another one with `swarmp2p study`.",
        )
    if running_since(home / STUDIES_DIR) is not None:
        raise ConfigError("This site's node is still running.", "Stop it with Ctrl-C, then run this command again.")


async def _require_new_offer(folder: ProjectDir, home: Home, ticket: InvitationTicket) -> None:
    problem = "The founder does not offer this site a new fit, so nothing was changed."
    hint = "Run this command while the founder's `swarmp2p open --again` is running, with your site among its partners."
    try:
        async with AsyncExitStack() as stack:
            offer = await TicketClient(ticket, home.key, stack).step()
    except PeerUnreachable as error:
        raise ConfigError(f"{error.args[0]} Nothing was changed.", f"{error.hint} {hint}".strip()) from None
    except ConfigError as error:
        hint += " If it has printed a ticket for your site, run `swarmp2p accept --again TICKET`."
        raise ConfigError(f"{problem} {error.args[0]}", hint) from None
    offered = parse_manifest(offer.terms, OFFERED_TERMS_NAME)
    current = load_manifest(folder / MANIFEST_FILE)
    if offered.founded and (offered.chain_id, offered.contract) == (current.chain_id, current.contract):
        raise ConfigError(problem, hint)


def _put_fit_aside(folder: ProjectDir, home: Home) -> str:
    count = count_earlier_fits(home.path) + 1
    save_command_state(home.path / EARLIER_FITS_FILE, {"count": count, "is_moving": True})
    _move_fit(folder, home)
    script = (folder / TRAINING_SCRIPT_DIR / TRAINING_SCRIPT_FILE).read_bytes()
    has_new_split = b"by_patient=True" in script and b"split_patients(" in script
    message = f"The earlier fit is now in {FITS_DIR}/{count}."
    if not uses_default_model(TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR).files):
        return f"{message} The new one starts from an untrained model."
    return f"{message} The new one splits the patients anew." if has_new_split else f"{message}\n{_SAME_SPLIT_WARNING}"


def _move_fit(folder: ProjectDir, home: Home) -> None:
    """Move the files, and reset those that stay. Every step can be repeated."""
    count = count_earlier_fits(home.path)
    archive = folder / FITS_DIR / str(count)
    archived_home = archive / PEER_HOME_DIR
    archived_home.mkdir(parents=True, exist_ok=True, mode=0o700)
    (archived_home / ".gitignore").write_text("*\n")
    for name in _FILES_OF_ONE_FIT:
        if os.path.lexists(folder / name):
            shutil.move(folder / name, archive / name)
    for path in sorted(home.path.iterdir()):
        if not path.name.startswith(_LASTING_HOME_FILES):
            shutil.move(path, archived_home / path.name)
    _copy_once(_find_approved_script(folder, home, archive / MANIFEST_FILE), archive / TRAINING_SCRIPT_DIR)
    _copy_once(home.path / TRAINING_SCRIPT_VERSIONS_DIR, archived_home / TRAINING_SCRIPT_VERSIONS_DIR)
    TrainingScriptStore(home.path).forget_changes()
    accepted = read_saved_command_state(home.path / ACCEPTED_MEMBERSHIP_OFFER_FILE)
    if (settings := NodeSettings.load(home.path)).genesis:
        # A chain of validators halts without the sites that have left, so the founder begins another one.
        forget_transactions(home)
        settings = settings.with_genesis("")
        (settings if accepted else begin_validator_chain(home, settings)).save(home.path)
    if accepted:
        save_command_state(home.path / ACCEPTED_MEMBERSHIP_OFFER_FILE, {"ticket": accepted["ticket"]})
    else:
        _reopen_tickets(folder, home)
    save_command_state(home.path / EARLIER_FITS_FILE, {"count": count})


def _find_approved_script(folder: ProjectDir, home: Home, manifest: Path) -> Path:
    """Return the directory of the script that a fit has used. The founder may have edited `program/` for the next one."""
    store = TrainingScriptStore(home.path)
    digest = store.active_digest(load_manifest(manifest))
    return store.path(digest) if store.get(digest) else folder / TRAINING_SCRIPT_DIR


def _copy_once(source: Path, destination: Path) -> None:
    if source.is_dir() and not destination.exists():
        partial = destination.with_suffix(".part")
        shutil.rmtree(partial, ignore_errors=True)
        shutil.copytree(source, partial, copy_function=shutil.copyfile).rename(destination)


def _reopen_tickets(folder: ProjectDir, home: Home) -> None:
    """Renew each ticket that is bound to a partner's key, and so is of no use to anybody else."""
    tickets = TicketStore(home.path)
    for name, issued in tickets.all().items():
        if issued.holder:
            limits = issued.days, issued.max_weight
            tickets.put(replace(IssuedInvitationTicket(name, *limits), secret=issued.secret, holder=issued.holder))
            with_names(names_file(folder / MANIFEST_FILE), {f"0x{issued.holder}": name})
