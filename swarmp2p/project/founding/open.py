"""The founder's side of `swarmp2p open`, which founds a project's swarm with the named partners.

It runs the peer's `FoundingSession` with the project's files and messages, and returns once this member can join. Progress is
stored in the home directory, so an interrupted command can be run again.
"""

import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import trio
from multiaddr import Multiaddr

from swarmp2p.common.default_outputs import foreign_file_error, install_output, is_foreign_file, record_written_file
from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.common.home import Home
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.ports import free_ports
from swarmp2p.control.admin.founding import Founded, complete_draft_manifest, require_printable_name
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.outages import retry_until_chain_reachable
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.script_source_display import reject_deceptive_source_files
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.dialing.relay_access import read_relay_strings
from swarmp2p.dataplane.dialing.relay_list import read_relays, save_relays
from swarmp2p.dataplane.network.addresses import format_host_port, host_and_port
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.ml.merge.registry import require_current_rule
from swarmp2p.peer.connections.reach import Reach
from swarmp2p.peer.connections.relay_access import enable_rpc_proxy
from swarmp2p.peer.hosting.founding_session import Awaited, issue_founder_tickets, open_ticket_port
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, address_set_fingerprint
from swarmp2p.peer.hosting.local_chain import EMBEDDED_CHAIN_WARNING, run_chain_for_founding, run_embedded_chain
from swarmp2p.peer.hosting.node_settings import (
    DEFAULT_LISTEN_ADDRESSES,
    DEFAULT_TEST_RESULT_SHARING_LEVEL,
    INVITATION_FILE,
    NodeSettings,
)
from swarmp2p.peer.hosting.succession import deploy_experiment
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore, require_valid_member_name
from swarmp2p.peer.options import PeerOptions
from swarmp2p.programs.default_masks import MIN_SITES_FOR_MASKS
from swarmp2p.programs.earlier_fits import count_earlier_fits
from swarmp2p.programs.project_dir import (
    COMPLIANCE_REVIEW_FILE,
    DASHBOARD_MESSAGE_REFRESH_INTERVAL,
    DashboardStatusMessageWriter,
    ProjectDir,
    StatusMessageWithHints,
    command_terminated_message,
    format_status_message_with_hints,
)
from swarmp2p.project.diagnostics.program_checks import require_runnable_script
from swarmp2p.project.fits.earlier_recipe import describe_earlier_recipe
from swarmp2p.project.founding.first_validator import choose_validators
from swarmp2p.project.founding.partner_ticket_server import (
    MAX_SWARM_PURPOSE_FILE_BYTES,
    SWARM_PURPOSE_FILE_STEM,
    PartnerTicketServer,
    find_swarm_purpose_file,
)
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.reviews.document import MembershipConditions, model_contains_feature_scaler, write_founder_review
from swarmp2p.project.reviews.network import NetworkSettings
from swarmp2p.project.reviews.party_contacts import MEMBER_CONTACTS_FILE, MemberContactDetails, read_member_contacts
from swarmp2p.project.reviews.privacy import describe_plain_updates
from swarmp2p.project.reviews.program_kinds import kind_in
from swarmp2p.project.reviews.validators import offer_validators
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    load_project_draft_manifest,
    placeholder_founder_address,
    read_project_draft,
    warn_of_replaced_settings,
)

PARTNER_JOIN_TIMEOUT = 60.0
"""Seconds for which the founder's port stays open for partners that are still joining."""


@dataclass(frozen=True, slots=True)
class SwarmFoundingCommandOptions:
    """The command-line options of `swarmp2p open`. An empty value keeps the setting from an earlier run."""

    partners: Sequence[str] = ()
    name: str = ""
    listen: Sequence[str] = ()
    announce: Sequence[str] = ()
    rpc: Sequence[str] = ()
    days: float | None = None
    max_weight: int | None = None
    renew: Collection[str] = ()
    """The partners whose tickets are revoked and issued again."""
    share_results: str | None = None
    share_local_model: bool | None = None
    validators: bool | None = None
    """Whether the members run the swarm's blockchain together."""
    relay: Sequence[str] = ()
    """The strings of standalone relays, or the files that hold them."""

    def store_relays(self, home: Home) -> None:
        """Replace the home's relays if any are given. Raise `ConfigError` if one is invalid."""
        if self.relay:
            save_relays(home.path, [relay.pass_for(home.key.address) for relay in read_relay_strings([*self.relay])])


def found_swarm_and_invite_partners(
    runner: TrainingScriptRunner,
    options: SwarmFoundingCommandOptions,
    report: Callable[[str], None],
    keep_chain: ExitStack | None = None,
) -> None:
    """Found a new swarm by issuing invitation tickets to the partner sites and answering their requests.

    This returns once the swarm's contract is deployed and this member has its own signed invitation.

    Args:
        runner: The project directory and the settings for running its training script.
        options: The options from the command line.
        report: Prints a message for the user.
        keep_chain: Keeps the embedded chain running after this call, so that the peer need not start it again.

    Raises:
        SwarmError: If the options, the draft of `swarm.toml` or the training script are invalid, or the founding fails.
    """
    folder = runner.folder
    with Home.open(runner.home) as home, ExitStack() as stack:
        stored = NodeSettings.load(home.path)
        settings = apply_founding_options(
            stored, options, founded=(folder / MANIFEST_FILE).exists()
        ).with_default_port()
        settings = settings.with_sharing(
            options.share_results or (None if stored.partners else DEFAULT_TEST_RESULT_SHARING_LEVEL),
            options.share_local_model,
        )
        options.store_relays(home)
        terms = load_manifest(folder / MANIFEST_FILE) if (folder / MANIFEST_FILE).exists() else None
        if terms is not None:
            settings.sharing(terms)  # A choice that the terms do not allow is refused before it is stored.
        if (home.path / INVITATION_FILE).exists():
            settings.save(home.path)
            return
        if terms is None:
            terms, settings = _prepare_swarm_manifest(runner, home, settings, options.validators, report)
        settings.save(home.path)
        plan = partial(IssuedInvitationTicket, days=settings.days, max_weight=settings.max_weight)
        issue_founder_tickets(TicketStore(home.path), settings.partners, plan, options.renew)
        with_names(names_file(folder / MANIFEST_FILE), {f"0x{home.key.address.hex()}": settings.name})
        notices = DashboardStatusMessageWriter(home.path, "open", terms.name, terms.purpose)
        stack.callback(notices.end, command_terminated_message("open"))
        if keep_chain is not None:
            keep_chain.enter_context(run_embedded_chain(home.path))
        run_with_safe_interrupts(_PartnerFounding(folder, home, settings, terms, notices, report).run, home)


def apply_founding_options(
    stored: NodeSettings, options: SwarmFoundingCommandOptions, *, founded: bool
) -> NodeSettings:
    """Apply the command-line options to the stored settings, and validate the result.

    Raises:
        ConfigError: If there are no partners, a name is invalid or repeated, or the options contradict a founded swarm.
    """
    partners = [*map(require_valid_member_name, options.partners)] or stored.partners
    settings = replace(
        stored,
        partners=partners,
        name=require_valid_member_name(options.name or stored.name),
        listen=[*(options.listen or stored.listen or DEFAULT_LISTEN_ADDRESSES)],
        announce=[*(options.announce or stored.announce)],
        rpc=[*(options.rpc or stored.rpc)],
        days=options.days or stored.days,
        max_weight=options.max_weight or stored.max_weight,
    )
    founding_values = [
        (sorted(variant.partners), variant.rpc, variant.days, variant.max_weight) for variant in (stored, settings)
    ]
    changes_chain = options.validators not in (None, bool(stored.genesis))
    if founded and (founding_values[0] != founding_values[1] or changes_chain or options.renew or not stored.partners):
        raise ConfigError(
            f"The swarm in this folder has already been "
            f"created{(stored.partners and f' with {join_with_and(stored.partners)}') or ''}.",
            "Run `swarmp2p run` to start training, or `swarmp2p invite --ticket NAME` to invite another partner. To "
            "fit a table's model again with other partners, add --again.",
        )
    if not partners:
        raise ConfigError(
            "A swarm needs at least one partner besides you.",
            "List your partners' names, for example: `swarmp2p open south north`.",
        )
    if len({name.casefold() for name in (settings.name, *partners)}) <= len(partners):
        raise ConfigError(
            f"Member names must be unique, ignoring case, but two are the same. Your own name is {settings.name}.",
            "Use a different name for each partner, or change your own name with --name.",
        )
    if unknown := [name for name in options.renew if name not in partners]:
        raise ConfigError(
            f"Invalid value for --renew: {unknown[0]} is not one of the swarm's partners.",
            f"Choose from: {', '.join(partners)}.",
        )
    return replace(settings, partners=stored.partners) if founded else settings


def _prepare_swarm_manifest(
    runner: TrainingScriptRunner,
    home: Home,
    settings: NodeSettings,
    validators: bool | None,
    report: Callable[[str], None],
) -> tuple[Manifest, NodeSettings]:
    """Check that the training script runs here, add the initial model to the new swarm's settings, and write a summary
    of them for this site's operator.

    Returns:
        The completed swarm settings (the terms) and the updated node settings.
    """
    folder = runner.folder
    draft = load_project_draft_manifest(
        folder,
        [home.key.address, *map(placeholder_founder_address, range(1, len(settings.partners) + 1))],
        settings.rpc,
    )
    require_printable_name(draft.name)
    require_current_rule(draft.rule)
    stated = read_project_draft(folder, len(draft.founders))
    warn_of_replaced_settings(stated)
    stated.warn_of_private_settings()
    if validators or (validators is None and settings.genesis):
        settings = choose_validators(runner, home, settings, draft, report)
    elif draft.rpc:
        settings = replace(settings.with_genesis(""), chain_port=0)
    else:
        settings = replace(settings.with_genesis(""), chain_port=settings.chain_port or free_ports(1)[0])
        offer = offer_validators(len(draft.founders), "stop this command and run it again with --validators")
        report(f"{EMBEDDED_CHAIN_WARNING}\n{offer}".strip())
    draft = replace(draft, rpc=draft.rpc or (f"http://{settings.local_chain_address}",))
    kind_in(folder.path).prepare_proposal(folder.path, report)
    program, model = TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR), folder / INITIAL_MODEL_FILE
    reject_deceptive_source_files(program.files)
    _validate_purpose_and_contact_files(runner, draft, settings, report)
    # A model is initialized at random, and partners may already have seen this one.
    reuse_model = (
        settings.first_model_of == program.digest.hex() and model.exists() and not describe_earlier_recipe(model)
    )
    if not settings.first_model_of and is_foreign_file(model, home.path):
        raise foreign_file_error(model, "Move it away. The training script creates the initial model under this name.")
    if reuse_model:
        require_runnable_script(runner, program, draft, model, report)
        record_written_file(model, home.path)
    else:
        # After a crash, an unrecorded model would seem to be somebody else's.
        staged = model.with_name(f".{model.name}")
        try:
            require_runnable_script(runner, program, draft, None, report, first=staged)
            install_output(staged, model, home.path, "replace")
        finally:
            staged.unlink(missing_ok=True)
    TrainingScriptStore(home.path).keep(program)
    for stale in home.path.glob(f"{SWARM_PURPOSE_FILE_STEM}*"):
        stale.unlink()
    terms = replace(complete_draft_manifest(draft, model), program=program.cid)
    if draft.purpose_file is not None:
        shutil.copyfile(draft.purpose_file, home.path / f"{SWARM_PURPOSE_FILE_STEM}{Path(draft.purpose_file).suffix}")
    if model_contains_feature_scaler(model):
        report(
            "The initial model contains the means and standard deviations of your data's columns. Anyone with "
            "an invitation ticket can download it."
        )
    if len(terms.founders) >= MIN_SITES_FOR_MASKS:
        for reason in describe_plain_updates(program, terms).values():
            report(f"The sites can read each other's updates, because the swarm has no masks. {reason}")
    names = dict(zip(terms.founders, (settings.name, *settings.partners), strict=True))
    document = None if draft.purpose_file is None else Path(draft.purpose_file)
    membership = MembershipConditions(
        terms, program, model, names, home.key.address, settings.days, settings.max_weight,
        purpose_file=document, parties_file=folder / MEMBER_CONTACTS_FILE,
    )  # fmt: skip
    # The review states the ports and the first model, so the settings are stored first. A rerun after an interruption
    # then produces the same review.
    settings = replace(settings, first_model_of=program.digest.hex())
    settings.sharing(terms)
    settings.listen_addresses(str(home.key.peer_id))
    settings.save(home.path)
    network = NetworkSettings(settings, str(home.key.peer_id), relays=read_relays(home.path))
    write_founder_review(runner, membership, network)
    return terms, settings


def _validate_purpose_and_contact_files(
    runner: TrainingScriptRunner, draft: Manifest, settings: NodeSettings, report: Callable[[str], None]
) -> None:
    """Refuse a document stating the swarm's purpose, or a file of members' contact details, that the partner sites
    would reject.

    Members for whom no institution or contact is stated are reported.
    """
    document = Path(draft.purpose_file or "")
    if document.is_file() and (size := document.stat().st_size) > MAX_SWARM_PURPOSE_FILE_BYTES:
        raise ConfigError(
            f"The document that states the swarm's purpose, {document.name}, is too large: {size:,} bytes "
            f"(limit: {MAX_SWARM_PURPOSE_FILE_BYTES:,} bytes).",
            "Save it in a smaller format.",
        )
    parties = read_member_contacts(runner.folder / MEMBER_CONTACTS_FILE)
    if unnamed := [
        name
        for name in (settings.name, *settings.partners)
        if parties.get(name, MemberContactDetails()) == MemberContactDetails()
    ]:
        report(
            f"No institution or contact is listed for {join_with_and(unnamed)}. To include them in the review "
            f"document that each partner reads before joining, add lines like this to {MEMBER_CONTACTS_FILE}:\n "
            f' "{unnamed[0]}" = {{ institution = "…", contact = "…" }}'
        )


def describe_tickets(tickets: Mapping[str, InvitationTicket], folder: ProjectDir) -> str:
    """Return the commands that the founder sends to the partners, with instructions."""
    lines = ["Send each partner their command below over a trusted channel:\n"]
    lines += [f"{name}:\n  swarmp2p accept {ticket}\n" for name, ticket in tickets.items()]
    if [path.is_file() for path in folder.own_data] == [True]:
        lines.append("Each partner adds `--data FILE` to the command, with the path of their own data.")
    lines.append(f"The partners must be able to reach {next(iter(tickets.values())).endpoints_text}.")
    return "\n".join(lines)


class _PartnerFounding(PartnerTicketServer):
    """The founding session of `swarmp2p open`, which tells the operator and the dashboard what it waits for."""

    _POLL_INTERVAL = DASHBOARD_MESSAGE_REFRESH_INTERVAL

    def __init__(
        self,
        folder: ProjectDir,
        home: Home,
        settings: NodeSettings,
        terms: Manifest,
        notices: DashboardStatusMessageWriter,
        report: Callable[[str], None],
    ) -> None:
        super().__init__(folder, home.path, home.key, terms, report, settings.partners)
        self._settings = settings
        self._notices = notices
        self._endpoints: list[tuple[str, int]] = []

    async def run(self, home: Home) -> None:
        settings = self._settings
        listen = settings.listen_addresses(str(home.key.peer_id))
        options = PeerOptions(learner=None, home=home.path, listen=listen, announce=settings.announce)
        reach = Reach(home, self._terms.settings, takes_guests=True)
        async with run_chain_for_founding(home, settings), open_ticket_port(home, options, reach, None) as (host, tls):
            assert tls is not None
            self._endpoints = [host_and_port(Multiaddr(multiaddr)) for multiaddr in host.multiaddrs()]
            terms = self._terms
            if not terms.founded:
                self.attach(tls.relay)
                self._print_tickets()
                terms = await self._deploy(home)
            await self._obtain_invitation(terms, tls.relay)

    def _print_tickets(self) -> None:
        waiting = [
            item for item in map(self._tickets.all().__getitem__, self._settings.partners) if item.address is None
        ]
        if waiting:
            self._report(
                f"{COMPLIANCE_REVIEW_FILE} describes what this site shares, and each partner gets a similar document."
            )
            tickets = {
                item.name: item.ticket(self._terms.name, self._key, self._endpoints, self._home) for item in waiting
            }
            self._report(describe_tickets(tickets, self._folder))
        returning = [name for name in self._settings.partners if name not in {item.name for item in waiting}]
        if returning and count_earlier_fits(self._home):
            self._report(
                f"Ask {join_with_and(returning)} to run `swarmp2p accept --again` in the project folder, with no ticket."
            )

    async def _deploy(self, home: Home) -> Manifest:
        def write(founded: Founded) -> None:
            write_file_readable_by_others(self._folder / MANIFEST_FILE, render(founded.manifest))

        founders = await self.wait_for_keys()
        draft = replace(self._terms, founders=founders, purpose_file=find_swarm_purpose_file(home.path))
        model = self._folder / INITIAL_MODEL_FILE
        terms = await retry_until_chain_reachable(lambda: deploy_experiment(home, draft, model, None, write, self))
        self._report(
            f"Created the swarm {terms.name}. All founders should see this key fingerprint: "
            f"{address_set_fingerprint(*terms.founders)}"
        )
        return terms

    def _show_wait(self, names: Sequence[str], awaited: Awaited) -> None:
        if awaited is Awaited.INVITATION:
            notice = _invitations_need_signatures_message(names)
        elif declined := self._list_declined(self._cofounders):
            notice = _partners_declined_to_join_message(declined)
        elif awaited is Awaited.TICKET:
            notice = self._awaiting_tickets_notice(names)
        else:
            notice = _awaiting_partner_approval_message(names)
        if self._notices.show(notice):
            self._report(format_status_message_with_hints(notice))

    def _awaiting_tickets_notice(self, names: Sequence[str]) -> StatusMessageWithHints:
        addresses = " or ".join(format_host_port(*endpoint) for endpoint in self._endpoints)
        advice = (
            f"Partners must be able to reach {addresses}. For partners on other machines, open that port in your "
            "firewall, pass an address that forwards to it with `--announce`, or use a relay with `--relay`."
        )
        if relays := read_relays(self._home):
            addresses = " or ".join(format_host_port(*relay.endpoints[0]) for relay in relays)
            advice = f"You and the partners must be able to reach the relay at {addresses}."
        return (
            f"Waiting for {join_with_and(names)} to connect with their invitation ticket{'s' if names[1:] else ''}.",
            "Each partner must install swarmp2p and bubblewrap, then run `swarmp2p accept` with their ticket.",
            advice,
        )

    async def _obtain_invitation(self, terms: Manifest, relay: ConnectionAndRpcRelay) -> None:
        settings = self._settings
        async with RpcClient.of(terms) as rpc:
            contract = SwarmContract(rpc, terms.contract, self._key.secret)
            config = await retry_until_chain_reachable(lambda: contract.check(terms.digest))
            enable_rpc_proxy(relay, rpc, contract, terms, config)
            self.set_founded(terms, contract, rpc.now)
            self.attach(relay)
            while not (
                invitation := await retry_until_chain_reachable(
                    lambda: self.own_invitation(settings.days, settings.max_weight)
                )
            ):
                await self._wait(settings.partners, Awaited.INVITATION)
            invitation.save(self._home / INVITATION_FILE)
            # The port is closed while the training script starts, so let the active partners join first.
            with trio.move_on_after(PARTNER_JOIN_TIMEOUT):
                while True:
                    members = {member.owner for member in (await retry_until_chain_reachable(contract.state)).members}
                    if all(
                        holder in members or trio.current_time() > last_request + 2 * DASHBOARD_MESSAGE_REFRESH_INTERVAL
                        for holder, last_request in self.last_request_times.items()
                    ):
                        break
                    await trio.sleep(0.5)
                await trio.sleep(1.0)  # Give the partners time to see that they have joined.


_PARTNER_MUST_RUN_ACCEPT_HINT = (
    "Each partner must keep `swarmp2p accept` running until it reports that they have joined."
)


def _awaiting_partner_approval_message(names: Sequence[str]) -> StatusMessageWithHints:
    return (
        f"Waiting for {join_with_and(names)} to check their data, read {COMPLIANCE_REVIEW_FILE} and approve the swarm.",
        _PARTNER_MUST_RUN_ACCEPT_HINT,
    )


def _partners_declined_to_join_message(names: Sequence[str]) -> StatusMessageWithHints:
    hint = (
        "Stop this command and run `swarmp2p open` with only the remaining partners, or change the swarm "
        "settings and ask again."
    )
    return f"Cannot create the swarm because {join_with_and(names)} declined to join.", hint


def _invitations_need_signatures_message(names: Sequence[str]) -> StatusMessageWithHints:
    return (
        f"The swarm has been created. Waiting for {join_with_and(names)} to sign the founders' invitations.",
        _PARTNER_MUST_RUN_ACCEPT_HINT,
    )
