"""The model that `start_from` names, and what else a founder reads from an experiment before it leaves it."""

import logging
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from swarmp2p import timeouts
from swarmp2p.common.experiment_names import EXPERIMENT_NAME_PATTERN, current_experiment, find_experiment_files
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.common.project_dir import INITIAL_MODEL_FILE, MANIFEST_FILE
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.roster_facts import Origin
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ChainUnreachable, ConfigError, ContentUnavailable, PeerUnreachable, WrongChain
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.peer.chain.chain_watcher import dial_registered_multiaddrs
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.saved_models import (
    MODEL_KINDS,
    ModelKind,
    SavedModels,
    list_saved_models,
    parse_model_kind,
    read_latest_merge,
)
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.hosted_member import MemberSetup, start_member
from swarmp2p.peer.hosting.local_chain import supervise_embedded_chain
from swarmp2p.peer.hosting.member_updates import CHECK_INTERVAL
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.outdated_founder import outdated_error, read_missing_merge
from swarmp2p.peer.hosting.succession import count_last_trainers, keep_expulsions
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.round.retention import LARGE_MODEL_BYTES

_log = logging.getLogger(__name__)

CATCH_UP_TIMEOUT = 60.0
"""Seconds for which a founder tries to reach its old chain, and then a member with the model that it lacks."""


def parse_start_from(value: object) -> tuple[str, ModelKind]:
    name, colon, kind = value.partition(":") if isinstance(value, str) else ("", "", "")
    if not EXPERIMENT_NAME_PATTERN.fullmatch(name) or (colon and kind not in MODEL_KINDS):
        raise ConfigError(
            f"Invalid value for `start_from`: {value!r:.60}.",
            'Pass an experiment, such as "default" for its latest model or "default:best". For a file, use `initial_model`.',
        )
    return name, parse_model_kind(kind or "latest")


@dataclass(frozen=True, slots=True)
class StartModel:
    """A verified model of an earlier experiment.

    Attributes:
        experiment: That experiment's name.
        file: The model's path in the experiment's directory, which moves with a switch.
        terms: The experiment's manifest, with the rounds of all its parts.
        origin: The fact for the roster, still without a contract.
        trainers: The number of members that are expected to follow at once.
        news: The sentence that tells the user which model was taken.
    """

    experiment: str
    file: Path
    terms: Manifest
    origin: Origin
    trainers: int
    news: str


async def find_start_model(home: Home, setup: MemberSetup, start_from: str) -> StartModel:
    """Return the model that `start_from` names. One of the current experiment is brought up to date first."""
    name, kind = parse_start_from(start_from)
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
    view = await catch_up_with_chain(home, setup, kind) if folder == home.path else None
    digest, path = await trio.to_thread.run_sync(_find_intact_model, folder, kind)
    if view is not None and _model_in(view, kind) == terms.genesis:
        digest, path = terms.genesis, folder / INITIAL_MODEL_FILE
    if path is None:
        raise ConfigError(
            f"`start_from` needs the {kind} model of the experiment {name!r}, but {home.path} has no intact copy.",
            "Run that experiment until the founder has received the model from a member.",
        )
    if view is not None and digest != _model_in(view, kind):
        raise ContentUnavailable(
            f"The founder lacks the {kind} model of the experiment {name!r}, and no member has provided it.",
            "Nothing was changed. Start the members, and try again.",
        )
    roster = FounderRecords(home.path, home.key).roster.current
    earlier = roster.origin_of(terms.contract).earlier_merges
    merges = read_latest_merge(folder, terms.contract).merges if view is None else view.merged_rounds
    trainers = len(roster.current_admissions) + (setup.options.learner is not None)
    if view is not None and view.included:
        trainers = count_last_trainers(view, roster.revoked)
    progress = f" after {earlier + merges} rounds" if merges else ""
    return StartModel(
        name,
        path.relative_to(folder),
        replace(terms, max_rounds=min(earlier + terms.max_rounds, UNLIMITED_ROUNDS)),
        Origin(b"", terms.contract, merges, f"{name}:{kind}"),
        trainers,
        f"The experiment starts from the {kind} model of {name!r}{progress}, {cid_text(digest, terms.size)}.",
    )


def _model_in(view: View, kind: ModelKind) -> Digest:
    return view.best if kind == "best" else view.head


def _find_intact_model(folder: Path, kind: ModelKind) -> tuple[Digest, Path | None]:
    newest = list_saved_models(folder, kind)[:1]
    return next(((digest, path) for digest, path in newest if hash_file(path).digest == digest), (b"", None))


async def catch_up_with_chain(home: Home, setup: MemberSetup, kind: ModelKind | None) -> View | None:
    """Copy the expulsions on the current chain into the roster, save a model, and return the current swarm's state.

    The members may have merged since the founder last ran. The result is None if the chain cannot be read.
    """
    settings = NodeSettings.load(home.path)
    terms = load_manifest(setup.manifest)
    view = None
    reason = "It does not answer."
    try:
        with unwrapped(), trio.move_on_after(timeouts.adapt(CATCH_UP_TIMEOUT)) as scope:
            async with AsyncExitStack() as stack:
                if not settings.genesis:
                    await stack.enter_async_context(supervise_embedded_chain(home.path, settings.chain_port))
                    contract, _ = await stack.enter_async_context(open_verified_contract_client(terms, Key.generate()))
                    view = await _read_chain(home, terms, contract)
                    if kind is None or _model_in(view, kind) in (terms.genesis, _find_intact_model(home.path, kind)[0]):
                        return view
                own = setup.options
                options = PeerOptions(learner=None, home=own.home, content=own.content, ipfs=own.ipfs, mdns=own.mdns)
                errand = MemberSetup(options, setup.manifest, is_errand=True, serves_chain=False)
                ctx = (await stack.enter_async_context(start_member(home, errand))).context
                assert isinstance(ctx.contract, SwarmContract)
                view = await _read_chain(home, terms, ctx.contract)
                scope.deadline += terms.merge_timeout if terms.size >= LARGE_MODEL_BYTES else 0
                for multiaddrs in (await ctx.contract.addresses()).values():
                    dial_registered_multiaddrs(ctx, multiaddrs)
                while kind is not None:
                    ctx.set_view(view := await ctx.contract.state())
                    with suppress(ContentUnavailable, PeerUnreachable):
                        await _fetch_and_save(ctx, kind)
                        break
                    await trio.sleep(CHECK_INTERVAL)
    except (ChainUnreachable, WrongChain) as error:
        reason = error.args[0]
    if view is None:
        _log.warning(
            "Could not read the blockchain of the experiment %r. %s Any merges and expulsions that this founder has "
            "not stored stay behind",
            current_experiment(home.path),
            reason,
        )
    return view


async def _fetch_and_save(ctx: Context, kind: ModelKind) -> None:
    digest = _model_in(ctx.view, kind)

    def save() -> None:
        files = SavedModels(ctx.site.home.path, ctx.manifest.contract, ctx.rule, keeps_fallback=True)
        files.save(kind, digest, ctx.content.path(digest))

    if not await ctx.models.has_model(digest):
        await ctx.fetcher.fetch_file(digest, ctx.config.size)
    await trio.to_thread.run_sync(save)


async def _read_chain(home: Home, terms: Manifest, contract: SwarmContract) -> View:
    records = FounderRecords(home.path, home.key)
    records.migrate(terms.contract)
    await keep_expulsions(records, contract, terms, home.path)
    return await contract.state()
