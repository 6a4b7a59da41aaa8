"""The model that `start_from` names, and what else a founder reads from an experiment before it leaves it."""

import logging
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from swarmp2p import timeouts
from swarmp2p.common.experiment_names import EXPERIMENT_NAME_PATTERN, current_experiment, find_experiment_files
from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.audit.record import load_own_record, record_path
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Release
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import (
    ChainUnreachable,
    ConfigError,
    ContentUnavailable,
    PeerUnreachable,
    SwarmError,
    WrongChain,
)
from swarmp2p.core.types import Digest, Phase
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.peer.chain.chain_watcher import dial_registered_multiaddrs
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.release_files import NEWEST_RELEASE, is_release_name, release_path
from swarmp2p.peer.files.saved_models import (
    MODEL_KINDS,
    Merge,
    ModelKind,
    SavedModels,
    list_saved_models,
    parse_model_kind,
    read_latest_merge,
)
from swarmp2p.peer.hosting.ending import pause_training
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.handover import HandoverPlan, History, plan_handover, plan_return, record_released_merges
from swarmp2p.peer.hosting.home_repair import is_first_model_of
from swarmp2p.peer.hosting.hosted_member import MemberSetup, start_member
from swarmp2p.peer.hosting.local_chain import supervise_embedded_chain
from swarmp2p.peer.hosting.migration import migrate_home
from swarmp2p.peer.hosting.model_orders import find_release, require_release_file
from swarmp2p.peer.hosting.more_rounds import remaining_rounds
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.outdated_founder import outdated_error, read_missing_merge
from swarmp2p.peer.hosting.roster_exchange import CHECK_INTERVAL
from swarmp2p.peer.hosting.succession import count_last_trainers, keep_expulsions
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.round.retention import LARGE_MODEL_BYTES

_log = logging.getLogger(__name__)

CATCH_UP_TIMEOUT = 60.0
"""Seconds for which a founder tries to reach its old chain, and then a member with the model that it lacks."""


def parse_start_from(value: object) -> tuple[str, str]:
    """Return the experiment, and its kind of model or the name of a release."""
    name, colon, kind = value.partition(":") if isinstance(value, str) else ("", "", "")
    if not EXPERIMENT_NAME_PATTERN.fullmatch(name) or (
        colon and not (kind in (*MODEL_KINDS, NEWEST_RELEASE) or is_release_name(kind))
    ):
        raise ConfigError(
            f"Invalid value for `start_from`: {value!r:.60}.",
            'Pass an experiment, such as "default" for its latest model, "default:best", or "default:v1" for the release v1. '
            "For a file, use `initial_model`.",
        )
    return name, kind or "latest"


@dataclass(frozen=True, slots=True)
class StartModel:
    """A verified model of an earlier experiment.

    Attributes:
        experiment: That experiment's name.
        file: The model's path in the experiment's directory, which moves with a switch. That of a release is absolute.
        rule: The merge rule whose state that file has.
        best_file: The same for the best model, if the founder has it.
        terms: The experiment's manifest, with the rounds of all its parts.
        plan: What the new experiment inherits besides the model.
        trainers: The number of members that are expected to follow at once.
        remaining_rounds: The merges that the experiment still had to make.
        news: The sentence that tells the user which model was taken.
    """

    experiment: str
    file: Path
    rule: str
    best_file: Path | None
    terms: Manifest
    plan: HandoverPlan
    trainers: int
    remaining_rounds: int
    news: str


async def find_start_model(home: Home, setup: MemberSetup, start_from: str) -> StartModel:
    """Return the model that `start_from` names. One of the current experiment is brought up to date first."""
    name, which = parse_start_from(start_from)
    release = None if which in MODEL_KINDS else _find_release(home, which)
    kind = parse_model_kind(which if release is None else "latest")
    folder = find_experiment_files(home.path, name)
    manifest = setup.manifest if folder == home.path else folder / MANIFEST_FILE
    if not manifest.exists():
        raise ConfigError(
            f"`start_from` names the experiment {name!r}, which {home.path} has not run.",
            "Check `home`, or omit `start_from` to begin with a new model.",
        )
    terms = load_manifest(manifest)
    if read_missing_merge(home.path, terms.contract) is not None:
        raise outdated_error(home.path)
    start_round = release.contract_round if release is not None and release.contract == terms.contract else 0
    history = await catch_up_with_chain(home, setup, kind, start_round) if folder == home.path else None
    roster = FounderRecords(home.path, home.key).roster.current
    if history is not None:
        start = _choose_model(history, roster, kind)
    else:
        history, start = await trio.to_thread.run_sync(_read_stored_history, home.path, folder, terms, roster, kind)
    if release is not None:
        path: Path | None = release_path(home.path, release.digest)
    else:
        path = await trio.to_thread.run_sync(_find_intact_model, folder, terms, start.digest)
    if path is None and folder == home.path and start.digest:
        raise ContentUnavailable(
            f"The founder lacks the {kind} model of the experiment {name!r}, and no member has provided it.",
            "Nothing was changed. Start the members, and try again.",
        )
    if path is None:
        raise ConfigError(
            f"`start_from` needs the {kind} model of the experiment {name!r}, but {home.path} has no intact copy.",
            "Run that experiment until the founder has received the model from a member.",
        )
    if release is None:
        plan = plan_handover(terms, roster, history, start)
    else:
        plan = await trio.to_thread.run_sync(plan_return, home.path, terms, roster, history, release)
    plan = plan.for_experiment(f"{name}:{which}")
    best = plan.earlier.best if release is None else None
    best_path = None if best is None else await trio.to_thread.run_sync(_find_intact_model, folder, terms, best.digest)
    trainers = len({each.key for each in roster.current_admissions} - {home.key.address}) + (
        setup.options.learner is not None
    )
    if folder == home.path and history is not None and history.view.included:
        trainers = count_last_trainers(history.view, roster.revoked)
    earlier = roster.origin_of(terms.contract).earlier_merges
    limit = terms.max_rounds if history is None else history.view.max_rounds
    rounds = plan.initial.number
    progress = f" after {rounds} round{'s' * (rounds != 1)}" if rounds else ""
    subject = f"the {kind} model of {name!r}" if release is None else f"the release {release.name}"
    model_cid = cid_text(start.digest, terms.size) if release is None else cid_text(plan.initial.digest, release.size)
    return StartModel(
        name,
        path.relative_to(folder) if release is None else path,
        terms.rule if release is None else release.rule,
        None if best_path is None else best_path.relative_to(folder),
        replace(terms, max_rounds=min(earlier + terms.max_rounds, UNLIMITED_ROUNDS)),
        plan,
        trainers,
        remaining_rounds(limit, start.merges),
        f"The experiment starts from {subject}{progress}, {model_cid}.",
    )


def _find_release(home: Home, which: str) -> Release:
    records = FounderRecords(home.path, home.key)
    if (release := find_release(records.roster.current, which)) is None:
        names = ", ".join(records.roster.current.releases)
        raise ConfigError(
            f"`start_from` names the release {which}, which does not exist.",
            f'After the colon, pass "latest", "best" or a release{names and ": "}{names:.300}.',
        )
    require_release_file(records, release)
    return release


def _choose_model(history: History, roster: Roster, kind: ModelKind) -> Merge:
    summary = history.summarize(roster)
    model = summary.best if kind == "best" else summary.latest
    return Merge(model.contract_round, history.view.merged_rounds, model.digest)


def _read_stored_history(
    home: Path, folder: Path, terms: Manifest, roster: Roster, kind: ModelKind
) -> tuple[History | None, Merge]:
    """Return the history in the founder's record, and its saved model of a kind, which may be newer than the record."""
    saved = next((digest for digest, _ in list_saved_models(folder, kind)), b"")
    latest = read_latest_merge(folder, terms.contract)
    try:
        history = History.of_record(terms, load_own_record(record_path(home, terms), terms))
    except SwarmError as error:
        _log.info("Could not read the record of the experiment to start from: %s", error)
        history = None
    if history is not None and (recorded := _choose_model(history, roster, kind)).digest == saved:
        return history, recorded
    is_ahead = history is None or latest.merges > history.view.merged_rounds
    if saved == latest.digest and is_ahead:
        return history, latest
    return None, Merge(0, 0, saved)


def _find_intact_model(folder: Path, terms: Manifest, digest: Digest) -> Path | None:
    saved = (path for kind in MODEL_KINDS for each, path in list_saved_models(folder, kind) if each == digest)
    if intact := next((path for path in saved if hash_file(path).digest == digest), None):
        return intact
    initial = folder / INITIAL_MODEL_FILE
    return initial if digest == terms.genesis and initial.exists() and is_first_model_of(terms, initial) else None


async def catch_up_with_chain(
    home: Home, setup: MemberSetup, kind: ModelKind | None, start_round: int = 0
) -> History | None:
    """Copy the expulsions on the current chain into the roster, and return the current swarm's history.

    With a `kind`, the swarm's training is ended first, and that model is saved, because the members may have merged since
    the founder last ran. The result is None if the chain cannot be read. `start_round` is as in `History.read`.
    """
    settings = NodeSettings.load(home.path)
    terms = load_manifest(setup.manifest)
    history = None
    reason = "It does not answer."
    try:
        with unwrapped(), trio.move_on_after(timeouts.adapt(CATCH_UP_TIMEOUT)) as scope:
            async with AsyncExitStack() as stack:
                if not settings.genesis:
                    await stack.enter_async_context(supervise_embedded_chain(home.path, settings.chain_port))
                    contract, _ = await stack.enter_async_context(open_verified_contract_client(terms, Key.generate()))
                    history = await _read_chain(home, terms, contract, start_round)
                    if kind is None or (_stands_still(home, terms, history.view) and not _lacks_models(home, history)):
                        return history
                own = setup.options
                options = PeerOptions(learner=None, home=own.home, content=own.content, ipfs=own.ipfs, mdns=own.mdns)
                # The members may have to see the last merge on the chain before they store its model.
                errand = MemberSetup(options, setup.manifest, is_errand=True, ends_training=True)
                member = await stack.enter_async_context(start_member(home, errand))
                ctx = member.context
                assert isinstance(ctx.contract, SwarmContract)
                assert member.membership is not None
                scope.deadline += terms.merge_timeout if terms.size >= LARGE_MODEL_BYTES else 0
                for multiaddrs in (await ctx.contract.addresses()).values():
                    dial_registered_multiaddrs(ctx, multiaddrs)
                if kind is not None and not _stands_still(home, terms, ctx.view):
                    await pause_training(
                        ctx,
                        FounderRecords(home.path, home.key, ctx.site.roster, ctx.clock.read_in_any_thread),
                        member.membership.exchange,
                    )
                while True:
                    history = await _read_chain(home, terms, ctx.contract, start_round)
                    if kind is None or await _fetch_and_save(ctx, history, kind):
                        break
                    await trio.sleep(CHECK_INTERVAL)
                if kind == "latest":  # The members keep the best model too, so one attempt is enough.
                    await _fetch_and_save(ctx, history, "best")
    except (ChainUnreachable, WrongChain) as error:
        reason = error.args[0]
    if history is None:
        _log.warning(
            "Could not read the blockchain of the experiment %r. %s Any merges and expulsions that this founder has "
            "not stored stay behind",
            current_experiment(home.path),
            reason,
        )
    return history


def _stands_still(home: Home, terms: Manifest, view: View) -> bool:
    """Return whether nobody can merge. The founder's embedded chain is off, or refuses merges."""
    may_reopen = FounderRecords(home.path, home.key).roster.current.open_order(terms.contract) is not None
    return bool(NodeSettings.load(home.path).chain_port) or (view.phase is Phase.STOPPED and not may_reopen)


def _lacks_models(home: Home, history: History) -> bool:
    roster = FounderRecords(home.path, home.key).roster.current
    digests = {_choose_model(history, roster, kind).digest for kind in MODEL_KINDS}
    return any(_find_intact_model(home.path, history.terms, digest) is None for digest in digests)


async def _fetch_and_save(ctx: Context, history: History, kind: ModelKind) -> bool:
    """Return False if no member has provided the model."""
    ctx.set_view(history.view)
    digest = _choose_model(history, ctx.site.roster.current, kind).digest

    def save() -> None:
        if _find_intact_model(ctx.site.home.path, ctx.manifest, digest) is None:
            files = SavedModels(ctx.site.home.path, ctx.manifest.contract, ctx.rule, keeps_fallback=True)
            files.save(kind, digest, ctx.content.path(digest))

    try:
        await ctx.stored_models.fetch(digest)
        await trio.to_thread.run_sync(save)
    except (ContentUnavailable, PeerUnreachable):
        return False
    return True


async def _read_chain(home: Home, terms: Manifest, contract: SwarmContract, start_round: int) -> History:
    records = FounderRecords(home.path, home.key)
    records.roster.adopt_rule(terms)
    migrate_home(home.path, records, terms.contract)
    if NodeSettings.load(home.path).partners:  # A stored project may not have run with a roster yet.
        records.record_members(await contract.state(), {})
    await keep_expulsions(records, contract, terms, home.path)
    await record_released_merges(home.path, terms, records.roster.current, contract)
    return await History.read(home.path, terms, contract, start_round)
