"""The founder's side of `SwarmPeer.create`. Each step is stored or safe to repeat, so it resumes after any crash.

The swarm exists from the moment when its manifest is written. Before that, nobody has a ticket that works, so the
arguments may still change.
"""

import logging
import shutil
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from swarmp2p.common.experiment_names import current_experiment, experiment_folder, find_experiment_files
from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE
from swarmp2p.common.files import expand_user, open_atomic_write, write_file_readable_by_others
from swarmp2p.common.home import Home
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.ports import free_ports
from swarmp2p.control.admin.founding import Founded, complete_draft_manifest, require_printable_name
from swarmp2p.control.chain.outages import retry_until_chain_reachable
from swarmp2p.control.devchain.embedded.process import require_chain_extra
from swarmp2p.control.terms.draft import Draft, Layer, changed_peer_settings
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.control.terms.roster_facts import Growth, HelpingFounder
from swarmp2p.control.terms.summary import sparse_update_aggregation_warning
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.dialing.relay_access import read_relay_strings
from swarmp2p.dataplane.network.addresses import check_can_listen, parse_listen_address
from swarmp2p.ml.auto_method.model_files import match_method, upgrade_recipe
from swarmp2p.ml.extra_state import add_state_tensors, find_state_tensors
from swarmp2p.ml.merge.complex_tensors import with_paired_dtypes
from swarmp2p.ml.merge.growth import has_other_network
from swarmp2p.ml.merge.registry import require_current_rule, rule_from_draft, rule_from_id
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_schema
from swarmp2p.peer.connections.reach import Reach
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.peer.hosting.experiments import (
    Restart,
    forget_transactions,
    has_experiment,
    other_experiments,
    select_experiment,
)
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.founding_session import (
    FoundingSession,
    Proposal,
    RosterFoundingSession,
    issue_founder_tickets,
    open_ticket_port,
)
from swarmp2p.peer.hosting.grown_model import grow_start_model, remember_vocabulary, write_learner_model
from swarmp2p.peer.hosting.handover import sign_handover
from swarmp2p.peer.hosting.home_description import describe_home
from swarmp2p.peer.hosting.home_repair import other_key_error, repair_first_model, repair_home
from swarmp2p.peer.hosting.hosted_member import HostedMember, MemberSetup, require_learner_fits, start_member
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.hosting.learner_defaults import with_learner_defaults
from swarmp2p.peer.hosting.local_chain import begin_validator_chain
from swarmp2p.peer.hosting.model_conversion import convert_start_model
from swarmp2p.peer.hosting.node_settings import (
    DEFAULT_LISTEN_ADDRESSES,
    INVITATION_FILE,
    NodeSettings,
    open_or_create_home,
)
from swarmp2p.peer.hosting.relay_changes import choose_relays
from swarmp2p.peer.hosting.seats import Seats
from swarmp2p.peer.hosting.start_model import StartModel, catch_up_with_chain, find_start_model, parse_start_from
from swarmp2p.peer.hosting.stated_settings import record_stated_settings
from swarmp2p.peer.hosting.stored_role import Role, read_role, require_no_lost_file
from swarmp2p.peer.hosting.succession import deploy_experiment, invite_founder, store_best_model, waiting_for
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT
from swarmp2p.peer.hosting.ticket_planning import format_ticket, plan_ticket
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.method_choice import use_default_method
from swarmp2p.peer.metric_choice import with_learner_metric
from swarmp2p.peer.options import require_true_or_false
from swarmp2p.peer.startup import PeerNetwork, open_content_store, require_options_fit_terms
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Departure:
    """The swarm that a founder leaves for a new experiment, its settings there, and what the new one takes along."""

    terms: Manifest
    settings: NodeSettings
    changes_chain: bool
    start: StartModel | None


@asynccontextmanager
async def create_swarm(setup: MemberSetup, arguments: CreateKeywords) -> AsyncIterator[HostedMember]:
    """Prepare a founder's home unless it already has the swarm, and start the founder."""
    if (validators := arguments.get("validators")) is not None:
        require_true_or_false("validators", validators)
    stated = SwarmDraft(arguments, has_learner=setup.options.learner is not None)
    relays = None if arguments.get("relay") is None else read_relay_strings(arguments["relay"])
    repair_home(expand_user(setup.options.home), setup.manifest)
    with open_or_create_home(setup.options.home) as home, ExitStack() as stack:
        departure = await _prepare_departure(home, setup, stated, arguments)
        start = None if departure is None else departure.start
        if departure is not None:
            _require_same_cofounders(home, stated.cofounders, departure.terms)
            stated.keep_founders_of(departure.terms)
        if start is not None:
            stated.inherit_from(start.terms, FounderRecords(home.path, home.key).roster.current, start.trainers)
        stays = stack.enter_context(_in_experiment(home, setup.manifest, arguments.get("experiment"), start))
        stored = load_own_swarm(setup.manifest, home.path, home.key.address)
        if stored is not None:
            _require_same_cofounders(home, stated.cofounders, stored)
            stated.keep_founders_of(stored)
        elif departure is None and stated.cofounders and not callable(arguments.get("on_ticket")):
            raise ConfigError(
                "`create` waits until the co-founders have joined, so it needs `on_ticket` to hand out their tickets.",
                "Pass a function that takes a name and a ticket, such as on_ticket=print.",
            )
        settings = NodeSettings.load(home.path)
        listen = setup.options.listen if "listen" in arguments else ()
        settings = settings.with_addresses(
            listen or settings.listen or DEFAULT_LISTEN_ADDRESSES, setup.options.announce
        )
        settings = settings.with_default_port()
        listen = settings.listen_addresses(str(home.key.peer_id))
        for address in listen:
            check_can_listen(parse_listen_address(address))
        earlier = next(iter(other_experiments(home.path)), None)
        if stored is None:
            stated.draft = await with_learner_metric(stated.draft, setup.options.learner)
        if stored is None and start is None:
            stated.draft = with_learner_defaults(stated.draft, setup.options.learner)
        draft = stated.build(home.key.address, stored, earlier)
        peer_settings = setup.options.settings
        if stated.draft.states("local.*"):
            peer_settings = replace(draft.settings, **changed_peer_settings(peer_settings))
        setup = replace(
            setup, options=replace(setup.options, listen=listen, announce=settings.announce, settings=peer_settings)
        )
        setup = replace(setup, rounds=stated.rounds, recovers=arguments.get("recover") is True)
        if stored is None and start is None:
            require_printable_name(draft.name)
        if stored is not None:
            await _require_same_swarm(home, setup, stored, stated, draft, arguments)
            stated.warn_of_late_facts(stored)
        else:
            require_current_rule(draft.rule)
            source = stated.draft.initial_model
            if start is not None:
                source = home.path / INITIAL_MODEL_FILE
                start = await _convert_start_model(home, setup, start, draft, stated.method_file)
                departure = departure and replace(departure, start=start)
                if stated.draft.layer_of("members") is not Layer.ARGUMENTS:
                    draft = waiting_for(draft, start.trainers, has_grown=start.plan.growth is not None)
            await prepare_initial_model(home, setup, draft, source)
            stated.draft.warn_of_private_settings()
            if departure is None or departure.changes_chain:
                forget_transactions(home)
                settings = await trio.to_thread.run_sync(
                    _choose_chain, home, settings, draft, arguments.get("validators")
                )
            else:
                settings = replace(settings, **departure.settings.chain)
                draft = replace(draft, rpc=departure.terms.rpc)
            draft = replace(draft, rpc=draft.rpc or (f"http://{settings.local_chain_address}",))
        settings.save(home.path)
        if relays is not None:
            await trio.to_thread.run_sync(choose_relays, home, relays)
        founding = _Founding(home, setup, None if stored else draft, stated.draft, departure, stays)
        if stored is None and departure is None:
            founding.issue_tickets(stated.cofounders, arguments.get("on_ticket"))
        async with start_member(home, setup, founding.run) as member:
            stays.set()
            yield member


async def move_to_validators(setup: MemberSetup, experiment: str) -> None:
    """Found an experiment that has the current one's terms, latest model and remaining rounds, on a new chain.

    This serves a host without `create`, such as a project's. The call resumes an interrupted one, and leaves the home
    ready to start.
    """
    with Home.open(setup.options.home, create=False) as home, ExitStack() as stack:
        select_experiment(home.path, setup.manifest, None)
        settings = NodeSettings.load(home.path)
        draft = departure = None
        stays = trio.Event()
        if not settings.genesis:
            start = await _find_unfinished_training(home, setup)
            terms = load_manifest(setup.manifest)
            departure = _Departure(terms, settings, True, start)
            stays = stack.enter_context(_in_experiment(home, setup.manifest, experiment, start))
            draft = replace(terms, agreement=(), rpc=(), max_rounds=start.remaining_rounds).with_contract(0, b"")
            draft = waiting_for(draft, start.trainers)
            await _convert_start_model(home, setup, start, draft, None)
            forget_transactions(home)
            settings = await trio.to_thread.run_sync(_choose_chain, home, settings, draft, True)
            settings.save(home.path)
            draft = replace(draft, rpc=(f"http://{settings.local_chain_address}",))
        founding = _Founding(home, setup, draft, None, departure, stays, trains=True)
        async with start_member(home, setup, founding.run):
            stays.set()


async def continue_with_terms(setup: MemberSetup, experiment: str, change: Callable[[Manifest], Manifest]) -> None:
    """Like `move_to_validators`, but stay on the chain, and found the experiment with the terms that `change` returns."""
    with Home.open(setup.options.home, create=False) as home, ExitStack() as stack:
        select_experiment(home.path, setup.manifest, None)
        draft = departure = None
        stays = trio.Event()
        settings = NodeSettings.load(home.path)
        listen = settings.listen_addresses(str(home.key.peer_id))  # The co-founders know only this port.
        setup = replace(setup, options=replace(setup.options, listen=listen, announce=settings.announce))
        if current_experiment(home.path) != experiment:
            terms = load_manifest(setup.manifest)
            start = await _find_unfinished_training(home, setup)
            departure = _Departure(terms, settings, False, start)
            stays = stack.enter_context(_in_experiment(home, setup.manifest, experiment, start))
            draft = replace(change(terms), agreement=(), max_rounds=start.remaining_rounds).with_contract(0, b"")
            draft = waiting_for(draft, start.trainers)
            await _convert_start_model(home, setup, start, draft, None)
            settings.save(home.path)
        founding = _Founding(home, setup, draft, None, departure, stays, trains=True)
        async with start_member(home, setup, founding.run):
            stays.set()


async def _find_unfinished_training(home: Home, setup: MemberSetup) -> StartModel:
    start = await find_start_model(home, setup, current_experiment(home.path))
    if start.remaining_rounds < 1:
        raise ConfigError(
            "The swarm has no rounds left, so there is nothing to continue.",
            "Let the members add some with `swarmp2p vote reopen`, and then run this command again.",
        )
    return start


def _require_same_cofounders(home: Home, names: Sequence[str], terms: Manifest) -> None:
    records = FounderRecords(home.path, home.key)
    roster = records.roster.current
    known = {issued.address: name for name, issued in records.tickets.all().items()} | roster.names
    present = {known.get(key, "") for key in terms.founders[1:]}
    if names and not present <= {*names} <= present.union(known.get(key, "") for key in roster.revoked):
        raise ConfigError(
            f"`cofounders` is {[*names]}, but the swarm in {home.path} has {sorted(present)}.",
            "Omit it to resume. Other founders need a new swarm, in a new home directory.",
        )


async def _prepare_departure(
    home: Home, setup: MemberSetup, stated: SwarmDraft, arguments: CreateKeywords
) -> _Departure | None:
    """Read what a new experiment needs from the current one. Return None if the home resumes, or has none yet."""
    select_experiment(home.path, setup.manifest, None)
    if has_experiment(home.path, setup.manifest, arguments.get("experiment")):
        return None
    terms = load_own_swarm(setup.manifest, home.path, home.key.address)
    start_from = arguments.get("start_from")
    start = None if start_from is None else await find_start_model(home, setup, start_from)
    if terms is None:
        return None
    settings = NodeSettings.load(home.path)
    changes_chain = bool(_find_other_chain(settings, terms, stated.draft.value("rpc", ()), arguments.get("validators")))
    if changes_chain and (start is None or start.terms.contract != terms.contract):
        await catch_up_with_chain(home, setup, None)
    return _Departure(terms, settings, changes_chain, start)


async def _convert_start_model(
    home: Home, setup: MemberSetup, start: StartModel, draft: Manifest, method_file: Path | None
) -> StartModel:
    """Write the initial model for the new rule, and for the layers and the method of the founder's learner or model file.

    Returns:
        `start`, or if the model has grown, its copy with the plan and the news for that.
    """
    like = None
    if (learner := setup.options.learner) is not None:
        await LearnerThread(learner).call(use_default_method)
        like = await LearnerThread(learner).call(
            lambda own: LearnerCapabilities(own).read_weights(infer_weights_schema)
        )
    elif method_file is not None:
        await trio.to_thread.run_sync(complete_draft_manifest, draft, method_file)  # This explains an unusable file.
        like = read_schema(method_file)
    source = find_experiment_files(home.path, start.experiment) / start.file
    model = home.path / INITIAL_MODEL_FILE
    rules = rule_from_id(start.rule), rule_from_draft(draft.rule)
    trained = rules[0].weights_schema(read_schema(source))
    new = method_file if learner is None else learner
    can_grow = not LearnerCapabilities(learner).shares_statistics  # Sums have no untrained part.
    if new is None or like is None or not can_grow or not has_other_network(with_paired_dtypes(like), trained):
        await trio.to_thread.run_sync(convert_start_model, source, model, *rules, like)
        return start
    growth = await grow_start_model(home.path, source, trained, new, model)
    plan = replace(start.plan.with_best(None), growth=Growth(b"", growth.needs_training))
    return replace(start, plan=plan, best_file=None, news=f"{start.news} {growth}")


@contextmanager
def _in_experiment(home: Home, manifest: Path, name: str | None, start: StartModel | None) -> Iterator[trio.Event]:
    """Select an experiment, and return to the previous one if the block fails before it has set the event."""
    previous = current_experiment(home.path) if manifest.exists() else None
    left = None if name in (None, previous) or previous is None else load_manifest(manifest)
    if left is not None and name is not None and has_experiment(home.path, manifest, name):
        _record_return(home, left, name)
    select_experiment(home.path, manifest, name, source=None if start is None else start.experiment)
    stays = trio.Event()
    try:
        yield stays
    except* Restart:
        stays.set()
        raise
    finally:
        if not stays.is_set():
            select_experiment(home.path, manifest, previous)


def _record_return(home: Home, left: Manifest, name: str) -> None:
    """Members that have left an experiment on the founder's order also return to it that way."""
    records = FounderRecords(home.path, home.key)
    terms = load_manifest(experiment_folder(home.path, name) / MANIFEST_FILE)
    is_ordered = left.contract in records.roster.current.successors(terms.contract)
    records.record_move(left.contract, terms, name, is_ordered=is_ordered)


def _find_other_chain(
    settings: NodeSettings, stored: Manifest, rpc: tuple[str, ...], validators: bool | None
) -> list[str]:
    differences = []
    if validators not in (None, bool(settings.genesis)):
        differences.append(f"`validators` is {validators}, but the swarm has {bool(settings.genesis)}")
    if rpc and rpc not in (stored.rpc, tuple(settings.rpc)):
        differences.append("`rpc` differs from the nodes in swarm.toml, where you can edit them")
    return differences


def load_own_swarm(manifest: Path, home: Path, founder: bytes) -> Manifest | None:
    """Return the swarm that was created with a home, or None. Raise `ConfigError` if either path has another use."""
    require_no_lost_file(home)
    if not manifest.exists():
        if (home / INVITATION_FILE).exists():
            raise ConfigError(
                f"The home directory {home} belongs to a swarm whose manifest is not at {manifest}.",
                "Resume that swarm where it was created, or use a new home directory.",
            )
        return None
    terms = load_manifest(manifest)
    if terms.founders[0] != founder and read_role(home, terms) is Role.FOUNDER:
        raise other_key_error(home, founder, terms.founders[0])
    if terms.founders[0] != founder or describe_home(home, manifest).role is not Role.FOUNDER:
        raise ConfigError(
            f"The swarm in {manifest} was not created with the home directory {home}.",
            "To resume it, pass the home directory that created it. A member that has joined resumes by joining again. "
            "To create another swarm, use a new directory.",
        )
    return terms


async def _require_same_swarm(
    home: Home, setup: MemberSetup, stored: Manifest, stated: SwarmDraft, draft: Manifest, arguments: CreateKeywords
) -> None:
    settings = NodeSettings.load(home.path)
    model = home.path / INITIAL_MODEL_FILE
    roster = FounderRecords(home.path, home.key).roster.current
    origin = roster.origin_of(stored.contract)
    await trio.to_thread.run_sync(repair_first_model, home.path, stored)
    # All models of a swarm have the same tensors, so any of them shows the training method.
    template = next(filter(Path.exists, [model, *(path for _, path in list_saved_models(home.path, "latest"))]), model)
    differences = await trio.to_thread.run_sync(lambda: [*stated.differences_from(stored, template, origin)])
    origin = roster.origin_of(roster.first_part(stored.contract))
    if (start := arguments.get("start_from")) is not None and ":".join(parse_start_from(start)) != origin.start_from:
        differences.append(f"`start_from` is {start}, but the swarm started from {origin.start_from or 'a new model'}")
    validators = arguments.get("validators")
    differences += _find_other_chain(settings, stored, draft.rpc if stated.draft.states("chain.*") else (), validators)
    invitation = home.path / INVITATION_FILE
    if setup.options.learner is not None and invitation.exists() and not Invitation.load(invitation).invite.max_weight:
        differences.append("`learner` is set, but the founder joined the swarm without training")
    if differences:
        raise ConfigError(
            f"{home.path} already holds the swarm {stored.name!r}, with other settings: {'; '.join(differences)}.",
            "Nothing was changed. Pass the original values to resume it, or a new name as `experiment` for another swarm. "
            f"To keep the model, add start_from={current_experiment(home.path)!r}.",
        )
    if model.exists():
        await require_learner_fits(
            setup.options.learner, rule_from_draft(stored.rule).weights_schema(read_schema(model))
        )


async def prepare_initial_model(home: Home, setup: MemberSetup, draft: Manifest, source: Path | None) -> None:
    """Store the initial model, and refuse whatever would leave the founder with a swarm in which it cannot take part."""
    learner = setup.options.learner
    model = home.path / INITIAL_MODEL_FILE

    def adopt_training_method(own: Learner) -> None:
        use_default_method(own)
        capabilities = LearnerCapabilities(own)
        untrained = capabilities.untrained
        match_method(model, capabilities.read_weights(infer_weights_schema), model, untrained() if untrained else None)

    def copy(source: Path) -> None:
        with source.open("rb") as original, open_atomic_write(model) as file:
            shutil.copyfileobj(original, file)

    if source is None and learner is None:
        raise ConfigError(
            "A founder without a learner needs an initial model.",
            "Pass its safetensors file as `initial_model`, or set `file` in the [model] section of the draft.",
        )
    if source is None and learner is not None:
        await write_learner_model(learner, model)
    terms = await trio.to_thread.run_sync(complete_draft_manifest, draft, source or model)
    if source is not None:
        if learner is not None:
            state = await LearnerThread(learner).call(
                lambda own: LearnerCapabilities(own).read_weights(find_state_tensors)
            )
            source = await trio.to_thread.run_sync(add_state_tensors, source, state, model)
        await require_learner_fits(
            learner, rule_from_draft(terms.rule).weights_schema(with_paired_dtypes(read_schema(source)))
        )
        await trio.to_thread.run_sync(copy, source)
        if learner is not None:
            await LearnerThread(learner).call(adopt_training_method)
        await trio.to_thread.run_sync(upgrade_recipe, model)
    await remember_vocabulary(home.path, learner, read_schema(model))
    require_options_fit_terms(setup.options, terms)
    if warning := sparse_update_aggregation_warning(terms):
        _log.warning("%s", warning)


def _choose_chain(home: Home, settings: NodeSettings, draft: Manifest, validators: bool | None) -> NodeSettings:
    if validators and draft.rpc:
        raise ConfigError(
            "`validators` starts a new blockchain, but the URL of an existing one is set.",
            "Omit `rpc`, also in the draft and in the environment variable SWARMP2P_RPC.",
        )
    settings = replace(settings, rpc=[*draft.rpc])
    if validators:
        settings = begin_validator_chain(home, settings)
        Seats(home.path, Genesis.parse(settings.genesis)).save()
        return settings
    if draft.rpc:
        return replace(settings.with_genesis(""), chain_port=0)
    require_chain_extra()
    return replace(settings.with_genesis(""), chain_port=settings.chain_port or free_ports(1)[0])


@dataclass
class _Founding:
    """The steps that need the chain: deploying the swarm if there is a `draft`, and getting the founder its invitation.

    Attributes:
        stated: The layers of the draft's settings, if the caller has chosen them.
        is_founded: An event that is set once the founder must no longer return to its earlier experiment.
        trains: Whether the founder will train although this start has no learner.
    """

    home: Home
    setup: MemberSetup
    draft: Manifest | None
    stated: Draft | None
    departure: _Departure | None
    is_founded: trio.Event
    trains: bool = False
    _cofounders: Sequence[str] = ()
    _on_ticket: Callable[[str, str], object] | None = None

    def issue_tickets(self, cofounders: Sequence[str], on_ticket: Callable[[str, str], object] | None) -> None:
        """Give each co-founder of a new swarm a ticket, and drop those that an interrupted call issued to others."""
        self._cofounders = cofounders
        self._on_ticket = on_ticket
        records = FounderRecords(self.home.path, self.home.key)

        def plan(name: str) -> IssuedInvitationTicket:
            others = {other: issued for other, issued in records.tickets.all().items() if other != name}
            return plan_ticket(others, name, records.has_validators)

        if cofounders:
            issue_founder_tickets(records.tickets, cofounders, plan)

    async def run(self, reach: Reach, network: PeerNetwork | None) -> None:
        """Do the missing steps. `network` is that of the founder's validator, if it has one."""
        home, setup = self.home, self.setup
        if self.draft is None and (home.path / INVITATION_FILE).exists():
            return
        records = FounderRecords(home.path, home.key)
        terms = self.draft or load_manifest(setup.manifest)
        async with AsyncExitStack() as stack:
            session = None
            if len(terms.founders) > 1:
                host, tls = await stack.enter_async_context(open_ticket_port(home, setup.options, reach, network))
                assert tls is not None
                session = RosterFoundingSession(
                    setup.manifest, records, terms, self._describe(records, terms), setup.report
                )
                stack.enter_context(session.serving(tls.relay))
                if self._on_ticket is not None and self._cofounders:
                    tickets = records.tickets.all()
                    for name in self._cofounders:
                        self._on_ticket(
                            name, format_ticket(tickets[name], terms.name, home.key, host.multiaddrs(), home.path)
                        )
                    terms = replace(terms, founders=await session.wait_for_keys())
            if self.draft is not None:
                if session is None:
                    records.roster.adopt_rule(terms)
                await self._deploy(records, terms, session)
            if not (home.path / INVITATION_FILE).exists():
                terms = load_manifest(setup.manifest)
                with_names(
                    names_file(setup.manifest), {f"0x{home.key.address.hex()}": NodeSettings.load(home.path).name}
                )
                max_weight = MAX_MEMBER_AGGREGATION_WEIGHT if self._trains else 0
                await retry_until_chain_reachable(
                    lambda: invite_founder(records, terms, home.path, max_weight, session)
                )

    @property
    def _trains(self) -> bool:
        return self.trains or self.setup.options.learner is not None

    def _describe(self, records: FounderRecords, terms: Manifest) -> Proposal:
        cofounders = self._cofounders
        if self.draft is None and not other_experiments(self.home.path):  # The first founding was interrupted.
            cofounders = [name for name, issued in records.tickets.all().items() if issued.address in terms.founders]
        return Proposal(current_experiment(self.home.path), 0, self.home.path / INITIAL_MODEL_FILE, cofounders)

    async def _deploy(self, records: FounderRecords, draft: Manifest, session: FoundingSession | None) -> None:
        home, setup, departure = self.home, self.setup, self.departure
        start = None if departure is None else departure.start
        plan = None

        def write(founded: Founded) -> None:
            if not self._trains:
                records.sign(HelpingFounder(founded.manifest.contract))
            if self.stated is not None:
                records.sign(record_stated_settings(self.stated, founded.manifest.contract))
            if plan is not None:
                sign_handover(records, plan, founded.manifest)
            if departure is not None:
                _record_departure(records, departure, founded.manifest, current_experiment(home.path))
            write_file_readable_by_others(setup.manifest, render(founded.manifest))
            if start is not None:
                self.is_founded.set()  # If the old swarm ran again, this one would later resume from an outdated model.
                setup.report(start.news)

        model = home.path / INITIAL_MODEL_FILE
        async with open_content_store(setup.options.content, home) as store:
            if start is not None:
                best = start.best_file and find_experiment_files(home.path, start.experiment) / start.best_file
                rule = rule_from_draft(draft.rule)
                plan = await trio.to_thread.run_sync(store_best_model, start.plan, best, model, rule, store)
            await retry_until_chain_reachable(lambda: deploy_experiment(home, draft, model, store, write, session))


def _record_departure(records: FounderRecords, departure: _Departure, terms: Manifest, name: str) -> None:
    start = departure.start
    for previous in {departure.terms.contract, (start or departure).terms.contract}:
        records.record_move(previous, terms, name, is_ordered=departure.changes_chain or start is not None)
    roster = records.roster.current
    if departure.changes_chain and records.has_validators and not roster.offered_seats:
        records.offer_seats(roster.names.values())
