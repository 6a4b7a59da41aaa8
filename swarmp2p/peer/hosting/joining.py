"""The member's side of `SwarmPeer.join`, which exchanges a ticket for a manifest and an invitation.

The member runs its own learner, so it downloads no code. It trusts the key that its ticket names. This module stays in
the memory of a small device, so it must import little.
"""

import hashlib
import inspect
import logging
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.experiment_names import DEFAULT_EXPERIMENT, EXPERIMENT_FILE, current_experiment
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.files import expand_user, write_atomically, write_file_readable_by_others
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.retries import Backoff, keep_trying
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.common.ticket_format import read_ticket_file
from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.program import VALIDATOR_DIR, Genesis, find_program, require_program
from swarmp2p.core.config import UNLIMITED_ROUNDS, with_swarm_facts
from swarmp2p.core.errors import ConfigError, InvitationRefused, PeerUnreachable
from swarmp2p.core.tensor_schema import MAX_SAFETENSORS_HEADER_BYTES, ModelFileSchema, parse_schema
from swarmp2p.core.types import NO_ADDRESS
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.approval import read_approved_rounds, record_approval
from swarmp2p.peer.hosting.experiments import (
    enter_staged_experiment,
    has_experiment,
    name_first_experiment,
    prepare_staging,
    read_followed_experiments,
    select_experiment,
)
from swarmp2p.peer.hosting.following import allows_validator, set_allows_validator
from swarmp2p.peer.hosting.founder_contact import NO_SECRET, find_founder
from swarmp2p.peer.hosting.home_description import describe_home, is_manifest_of, remember_role
from swarmp2p.peer.hosting.home_repair import repair_home
from swarmp2p.peer.hosting.hosted_member import (
    HostedMember,
    MemberSetup,
    keep_validating,
    require_learner_fits,
    start_member,
)
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, current_unix_day
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.keywords import Terms
from swarmp2p.peer.hosting.node_settings import DEVICE_STATE_FILE, INVITATION_FILE, NodeSettings, open_or_create_home
from swarmp2p.peer.hosting.offered_terms import (
    CONTACT_INVITER_HINT,
    OFFERED_TERMS_NAME,
    OfferedTermsParser,
    require_swarm_on_chain,
)
from swarmp2p.peer.hosting.own_history import is_on_embedded_chain
from swarmp2p.peer.hosting.seats import Seats
from swarmp2p.peer.hosting.stored_role import Role, lost_file_error, require_no_lost_file
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    FILE_DOWNLOAD_ROUTE,
    MODEL_HEADER_FILE,
    MembershipOffer,
)
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.options import require_true_or_false
from swarmp2p.peer.runtime.path_arguments import is_ticket_file
from swarmp2p.peer.startup import require_options_fit_terms

_log = logging.getLogger(__name__)

INITIAL_RETRY_DELAY, MAX_RETRY_DELAY = 0.5, 10.0
"""The first and the longest delay in seconds between attempts to reach the founder."""
_MAX_PROPOSAL_STEPS = 30
"""The requests in a row with which a co-founder follows a proposal, before it falls back to the usual delays."""


@asynccontextmanager
async def join_swarm(
    ticket: str | Path | None, setup: MemberSetup, experiment: str | None, allow_validator: bool = False
) -> AsyncIterator[HostedMember]:
    """Redeem a ticket unless an earlier call has done so, and start the member."""
    if setup.approve is not None and (not callable(setup.approve) or inspect.iscoroutinefunction(setup.approve)):
        raise ConfigError("`approve` must be a function that returns True or False.", "Define it with `def`.")
    await prepare_home(ticket, setup, experiment, allow_validator)
    with Home.open(setup.options.home, create=False) as home:
        async with start_member(home, setup) as member:
            yield member


async def prepare_home(
    ticket: str | Path | None, setup: MemberSetup, experiment: str | None, allow_validator: bool = False
) -> None:
    """Make a home that of a member of an experiment, or with None, of its current one. See `redeem_ticket` for errors."""
    path = expand_user(setup.options.home)
    repair_home(path, setup.manifest, ticket)
    require_no_lost_file(path)
    require_true_or_false("allow_validator", allow_validator)
    if allow_validator:
        await trio.to_thread.run_sync(require_program)
    if experiment in read_followed_experiments(path):
        experiment = None
    has_it = has_experiment(path, setup.manifest, experiment)
    if (path / EXPERIMENT_FILE).exists():
        with Home.open(path, create=False):
            select_experiment(path, setup.manifest, experiment if has_it else None)
    if unused := read_unused_ticket(ticket, setup.manifest, path):
        try:
            await redeem_ticket(unused, setup, experiment)
        except _OtherSwarm:
            # If the founder has moved on, a member that has lost its invitation gets the next one when it follows.
            if (path / INVITATION_FILE).exists() or not is_manifest_of(path, setup.manifest):
                raise
    elif not has_it and experiment is not None:
        known = (
            None if ticket is None or (is_ticket_file(ticket) and not os.path.exists(ticket)) else _parse_ticket(ticket)
        )
        await redeem_ticket(known or find_founder(path, load_manifest(setup.manifest)), setup, experiment)
    set_allows_validator(path, allows=allow_validator)
    remember_role(path, load_manifest(setup.manifest), Role.TICKET_HOLDER)
    if setup.options.learner is not None:
        require_trainer(path)


def require_trainer(home: Path) -> None:
    """Raise `ConfigError` if the member in `home` has used its ticket to join as an observer."""
    if (home / INVITATION_FILE).exists() and not Invitation.load(home / INVITATION_FILE).invite.max_weight:
        raise ConfigError(
            f"The member in {home} joined with learner=None, so it cannot train.",
            "Ask the founder for a new ticket, and use it with a new home directory.",
        )


def read_unused_ticket(ticket: str | Path | None, manifest: Path, home: Path) -> InvitationTicket | None:
    """Parse a ticket or its file, or return None if the member has joined and has no other ticket.

    The member's own ticket may have new addresses or relays, which are then stored.

    Raises:
        ConfigError: If the ticket is missing, damaged, or for another swarm than that in `manifest`.
    """
    if isinstance(ticket, str) and is_ticket_file(ticket):
        ticket = Path(ticket)
    used = read_saved_command_state(home / DEVICE_STATE_FILE).get("ticket")
    has_joined = _has_joined(home, manifest)
    if has_joined and (ticket is None or (isinstance(ticket, PathLike) and not os.path.exists(ticket))):
        return None
    if ticket is None or (isinstance(ticket, PathLike) and not os.path.exists(ticket)):
        lost = [path for path in (manifest, home / INVITATION_FILE) if not path.exists()]
        if used is not None and lost == [home / INVITATION_FILE]:  # The founder knows the member by its key.
            return find_founder(home, load_manifest(manifest))
        if used is not None and len(lost) == 1:
            raise lost_file_error(lost[0])
    if not isinstance(ticket, str | PathLike):
        raise ConfigError(
            f"{home} has not joined a swarm yet, so it needs a ticket, not {type(ticket).__name__}.",
            "Pass the text that the founder's ticket() returned, or the pathlib.Path of a file that holds it.",
        )
    parsed = _parse_ticket(ticket)
    if not parsed.for_device:
        raise ConfigError(
            "The ticket is for a partner site, which reviews a training script before it joins.",
            "Use it with `swarmp2p accept`, or ask for a ticket from SwarmPeer.ticket() or `swarmp2p fleet`.",
        )
    if manifest.exists() and parsed.address not in load_manifest(manifest).founders:
        raise _other_swarm_error(manifest)
    if has_joined and used in (None, hashlib.sha256(parsed.secret).hexdigest()):
        parsed.store_routes(home)
        return None
    if isinstance(ticket, PathLike) and ticket.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
        _log.warning("Other users can read the ticket in %s. Protect it with `chmod 600` until it is used.", ticket)
    return parsed


def _has_joined(home: Path, manifest: Path) -> bool:
    """Return whether a home has the manifest of a swarm with tickets, and an invitation to it."""
    if not (manifest.exists() and (home / INVITATION_FILE).exists()):
        return False
    description = describe_home(home, manifest)
    if description.role is Role.TICKET_HOLDER:
        return True
    is_invited = description.role is Role.MANUAL and description.invitation is not None
    return is_invited and len(load_manifest(manifest).founders) == 1


def _parse_ticket(ticket: str | Path) -> InvitationTicket:
    return InvitationTicket.read(read_ticket_file(Path(ticket)) if is_ticket_file(ticket) else str(ticket))


class _OtherSwarm(ConfigError):
    """The error raised when a ticket leads to another swarm than the home's."""


def _other_swarm_error(manifest: Path) -> ConfigError:
    return _OtherSwarm(
        f"The ticket is not for the swarm in {manifest}.",
        "To join the founder's next experiment, pass its name as `experiment`. For another founder's swarm, use a new "
        "home directory, and remove that file unless it is in the old one.",
    )


async def redeem_ticket(ticket: InvitationTicket, setup: MemberSetup, experiment: str | None = None) -> None:
    """Store the swarm's manifest and this member's invitation, if the swarm suits the member and it approves.

    The call waits for a founder that cannot be reached or runs another `experiment`, and can be interrupted at any time.
    A member of another experiment stays in that one until everything is stored.

    Raises:
        ConfigError: If the founder refuses the ticket, or the options do not suit the swarm.
        SchemaMismatch: If the learner has another model than the swarm.
        InvitationRefused: If `approve` does not return True.
    """
    with open_or_create_home(setup.options.home) as home:
        if home.key.address == ticket.address:
            raise ConfigError(f"{home.path} is the founder's home directory.", "Give each member its own.")
        is_moving = experiment not in (None, current_experiment(home.path)) and _has_joined(home.path, setup.manifest)
        previous = load_manifest(setup.manifest) if is_moving else None
        async with keep_validating(home, setup) if is_moving else nullcontext():
            offer, terms = await _negotiate(ticket, home, setup, experiment, previous, partial(_retry, ticket))
        ticket.store_routes(home.path)
        _store_offer(home, setup, ticket, offer, terms.manifest, previous)
        if previous is not None and previous.contract != terms.manifest.contract:
            enter_staged_experiment(home, setup.manifest, offer.experiment, is_ordered=False)
    setup.report(f"Joining the swarm {terms.manifest.name!r} as {offer.you}. Its settings are in {setup.manifest}.")


async def stage_move(setup: MemberSetup, home: Home, name: str, learner: LearnerThread | None) -> str | None:
    """Get a running member's place in the founder's present swarm, with one attempt. See `redeem_ticket` for errors.

    Returns:
        The name of the staged experiment, or None if the member is in that swarm already, and has only taken a seat.
    """
    previous = load_manifest(setup.manifest)
    if setup.approve is None and read_approved_rounds(home.path, previous, None) is not None:
        raise InvitationRefused(
            "This site approves all terms itself.", "Start it with join() and an `approve` function."
        )
    ticket = await trio.to_thread.run_sync(find_founder, home.path, previous)
    offer, terms = await _negotiate(ticket, home, setup, name, previous, lambda request: request(), learner)
    is_same_swarm = terms.manifest.contract == previous.contract
    if is_same_swarm and not offer.seat:
        raise InvitationRefused("No seat is available.", "Check that the validator is installed.")
    _store_offer(home, setup, ticket, offer, terms.manifest, previous)
    if not is_same_swarm:
        setup.report(f"Following the founder to the next swarm, in the experiment {name!r}.")
    if offer.seat:
        setup.report("This member runs one of the validators.")
    return None if is_same_swarm else name


def _store_offer(
    home: Home,
    setup: MemberSetup,
    ticket: InvitationTicket,
    offer: MembershipOffer,
    own: Manifest,
    previous: Manifest | None,
) -> None:
    """Store a membership, in the home or staged after the swarm `previous`.

    The files must survive a power cut. The manifest comes last, because it says that the member has joined.
    """
    invitation = _find_invitation(offer, home.key)
    roster = RosterFile(home.path, ticket.address)
    if previous is not None or roster.current.admissions:
        roster.add(roster.verify(offer.roster))
        roster.current.rule.require_kept_by(own, roster.current.revoked)
    else:
        roster.adopt_rule(own)
        roster.add(roster.verify(offer.roster))
    is_staged = previous is not None and previous.contract != own.contract
    folder = prepare_staging(home.path, offer.experiment, own.contract) if is_staged else home.path
    has_other_chain = previous is not None and previous.chain_id != own.chain_id
    settings = NodeSettings.load(home.path).with_genesis(offer.genesis or "")
    settings = replace(settings, validator_port=settings.validator_port if offer.seat else 0)
    if offer.genesis:
        _store_seats(folder if has_other_chain else home.path, home.key, offer, Genesis.parse(offer.genesis), roster)
        if not has_other_chain:
            settings.save(home.path)
    if previous is not None and not is_staged:
        return
    with suppress(ConfigError):  # The names are only for display.
        with_names(names_file(setup.manifest), offer.names)
    if setup.approve is not None and describe_home(home.path, setup.manifest).role is not Role.PARTNER:
        record_approval(home.path, own.contract, own.max_rounds)
    used = {} if ticket.secret == NO_SECRET else {"ticket": hashlib.sha256(ticket.secret).hexdigest()}
    update_command_state(home.path / DEVICE_STATE_FILE, lambda state: state | used)
    if setup.manifest.exists():
        own = replace(own, settings=with_swarm_facts(load_manifest(setup.manifest).settings, own.settings))
    if previous is None:
        name_first_experiment(home.path, offer.experiment or DEFAULT_EXPERIMENT)
        _store_membership(home.path, setup.manifest, invitation, own)
    else:
        settings.save_chain(folder)
        # All embedded chains have one ID, so only their URLs tell them apart.
        has_other_urls = any("://" in node for node in {*own.rpc} ^ {*previous.rpc})
        if not (has_other_chain or (has_other_urls and is_on_embedded_chain(own))):
            own = replace(own, rpc=previous.rpc)
        _store_membership(folder, folder / MANIFEST_FILE, invitation, own)


def _store_membership(folder: Path, path: Path, invitation: Invitation, manifest: Manifest) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    write_atomically(folder / INVITATION_FILE, invitation.to_json().encode())
    write_file_readable_by_others(path, render(manifest))


async def _negotiate(
    ticket: InvitationTicket,
    home: Home,
    setup: MemberSetup,
    experiment: str | None,
    previous: Manifest | None,
    attempt: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]],
    running: LearnerThread | None = None,
) -> tuple[MembershipOffer, Terms]:
    """Return the founder's offer with an invitation, and its terms.

    `previous` is the experiment that the member leaves, and `running` its learner there. `attempt` makes each request.
    """
    async with AsyncExitStack() as stack:
        founder = TicketClient(ticket, home.key, stack)
        negotiation = _Negotiation(founder, ticket, home, setup, experiment, previous, running)
        terms = await attempt(negotiation.review)
        offer = await attempt(negotiation.accept)
    if negotiation.verify(offer) != terms:
        raise ConfigError("The founder changed the terms while this member was joining.", CONTACT_INVITER_HINT)
    return offer, terms


class _Negotiation:
    """One member's requests for a place in one swarm. Each method may be repeated. See `_negotiate` for the arguments."""

    def __init__(
        self,
        founder: TicketClient,
        ticket: InvitationTicket,
        home: Home,
        setup: MemberSetup,
        experiment: str | None,
        previous: Manifest | None,
        running: LearnerThread | None,
    ) -> None:
        self._founder = founder
        self._ticket = ticket
        self._home = home
        self._setup = setup
        self._experiment = experiment
        self._previous = previous
        self._learner = None if setup.options.learner is None else running or setup.options.learner
        self._parser = OfferedTermsParser(ticket)
        self._takes_seat = allows_validator(home.path) and find_program() is not None
        self._fitting_schema = b""

    def verify(self, offer: MembershipOffer) -> Terms:
        return _verify_terms(offer, self._parser.parse(offer.terms), self._ticket)

    async def review(self) -> Terms:
        """Return the terms of a swarm that suits this member, and that its site approves."""
        offer = await self._step()
        if offer.is_proposal:
            offer = await self._sign_proposal(offer)
        terms = self.verify(offer)
        await self._require_consent(offer, terms)
        return terms

    async def accept(self) -> MembershipOffer:
        offer = await self._step(yes=True)
        if offer.waits_for and not offer.invitations:
            raise PeerUnreachable(
                f"This member's admission waits until enough founders have signed it. Not yet signed by: "
                f"{', '.join(offer.waits_for)}.",
                "A co-founder finds it with proposals() or `swarmp2p vote list`, and its peer must run.",
            )
        return offer

    async def _step(self, **fields: Any) -> MembershipOffer:
        offer = await self._founder.step(observer=self._learner is None, seat=self._takes_seat, **fields)
        if self._experiment not in (None, name := offer.experiment or DEFAULT_EXPERIMENT):
            raise PeerUnreachable(
                f"The founder runs the experiment {name!r}, and not {self._experiment!r}.",
                "Check the name, or wait until the founder has started it.",
            )
        return offer

    async def _require_consent(self, offer: MembershipOffer, terms: Terms) -> None:
        is_moving = self._previous is not None
        if offer.seat and is_moving and not (self._takes_seat or (self._home.path / VALIDATOR_DIR).exists()):
            raise InvitationRefused(
                "The founder asks this member to run a validator.", "Pass allow_validator=True to agree."
            )
        manifest = terms.manifest
        limits = RosterFile(self._home.path, self._ticket.address).current.weight_limits
        await _require_suitable_terms(terms, self._setup, self._previous, is_capped=self._home.key.address in limits)
        if manifest.schema != self._fitting_schema:
            await require_learner_fits(self._learner, await _download_schema(self._founder, offer, manifest))
            self._fitting_schema = manifest.schema
        whole = replace(manifest, max_rounds=min(offer.merges + manifest.max_rounds, UNLIMITED_ROUNDS))
        if not await self._setup.approves(replace(terms, manifest=whole)):
            with suppress(PeerUnreachable):
                await self._step(declined=True)
            raise InvitationRefused(
                f"`approve` has not returned True for the terms of the swarm {manifest.name!r}, so nothing was signed.",
                "The ticket stays valid for this home directory.",
            )

    async def _sign_proposal(self, offer: MembershipOffer) -> MembershipOffer:
        """Do a co-founder's part in founding a contract, and return the offer to join it."""
        from swarmp2p.peer.hosting.cofounder import Cofounder  # Small devices do without it.

        home = self._home
        cofounder = Cofounder(home.path, home.key, RosterFile(home.path, self._ticket.address), self._previous)
        for _ in range(_MAX_PROPOSAL_STEPS):
            if not offer.terms and not offer.waits_for:  # The host is completing the terms.
                await trio.sleep(INITIAL_RETRY_DELAY)
                offer = await self._step()
                continue
            if not offer.terms:
                absent = join_with_and(offer.waits_for)
                raise PeerUnreachable(
                    f"The swarm's terms wait for {absent}.", "Each co-founder must pass its ticket to join()."
                )
            terms = self.verify(offer)
            if home.key.address not in terms.manifest.founders[1:]:
                raise ConfigError("The proposed swarm does not list this member as a founder.", CONTACT_INVITER_HINT)
            await trio.to_thread.run_sync(cofounder.receive, offer, terms.manifest)
            agreement = None
            if not cofounder.list_unsent(offer):  # Otherwise, they may change the proposal.
                # Passing a ticket approves a new swarm, but not the successor of one whose manifest this home has lost.
                used = read_saved_command_state(home.path / DEVICE_STATE_FILE).get("ticket")
                has_joined = self._previous is not None or used == hashlib.sha256(self._ticket.secret).hexdigest()
                is_unattended = has_joined and self._setup.approve is None
                if is_unattended and not await trio.to_thread.run_sync(cofounder.only_continues, terms):
                    raise ConfigError(
                        "The proposed terms, model, rounds or blockchain are new, so this co-founder has to approve them.",
                        "Start it with join() and an `approve` function.",
                    )
                await self._require_consent(offer, terms)
                agreement = await trio.to_thread.run_sync(cofounder.sign, offer, terms.manifest)
            if unsent := cofounder.list_unsent(offer):
                agreement = None  # The host deploys once it has the agreements, so it must get the entries first.
            else:
                await trio.sleep(INITIAL_RETRY_DELAY)
            if not (offer := await self._step(roster=unsent, agreement=agreement)).is_proposal:
                return offer
        raise PeerUnreachable("This co-founder has signed, and waits for the others.", "Leave it running.")


async def _retry[ResultT](ticket: InvitationTicket, request: Callable[[], Awaitable[ResultT]]) -> ResultT:
    reported = ""

    def explain(error: PeerUnreachable) -> None:
        nonlocal reported
        if current_unix_day() > ticket.last_day:  # A founder that answers decides, since this clock may be wrong.
            raise ConfigError(
                "The ticket has expired according to this machine's clock, and the founder does not answer.",
                "Ask the founder for a new ticket.",
            ) from None
        if error.args[0] != reported:
            reported = error.args[0]
            condition = "the relay is running too" if ticket.relays else "its port is open"
            hint = error.hint or f"Check that the founder is running there, and that {condition}."
            _log.warning("%s %s Retrying.", reported, hint)

    return await keep_trying(request, PeerUnreachable, Backoff(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY), explain)


def _verify_terms(offer: MembershipOffer, manifest: Manifest, ticket: InvitationTicket) -> Terms:
    """Check the founder's signature. The peer checks the manifest against the contract before it enrolls."""
    if not manifest.founded or ticket.address != manifest.founders[0]:
        raise ConfigError("The sender of the ticket has not founded the swarm that it offers.", CONTACT_INVITER_HINT)
    if not (offer.is_proposal and manifest.contract == NO_ADDRESS):
        require_all_founders_signed(manifest, OFFERED_TERMS_NAME)
    if offer.genesis:
        require_swarm_on_chain(manifest, Genesis.parse(offer.genesis))
    return Terms(manifest, offer.you, offer.days, offer.max_weight, offer.seat, offer.genesis or "")


async def _require_suitable_terms(
    terms: Terms, setup: MemberSetup, previous: Manifest | None, *, is_capped: bool
) -> None:
    if previous is None and setup.manifest.exists():
        stored = load_manifest(setup.manifest)
        if (stored.chain_id, stored.contract) != (terms.manifest.chain_id, terms.manifest.contract):
            raise _other_swarm_error(setup.manifest)
    if isinstance(weight := setup.options.weight, int) and weight > terms.max_weight > 0 and not is_capped:
        raise ConfigError(
            f"The weight {weight} exceeds the ticket's maximum of {terms.max_weight}.",
            "Pass a smaller `weight`, or ask the founder to call limit_weight() or run `swarmp2p fleet --weight-limit`.",
        )
    require_options_fit_terms(setup.options, terms.manifest)
    if terms.seat:
        await trio.to_thread.run_sync(require_program)


async def _download_schema(founder: TicketClient, offer: MembershipOffer, manifest: Manifest) -> ModelFileSchema:
    header = b""
    size = min(offer.files[MODEL_HEADER_FILE][0], MAX_SAFETENSORS_HEADER_BYTES)
    for offset in range(0, size, FILE_DOWNLOAD_CHUNK_BYTES):
        header += await founder.ask(FILE_DOWNLOAD_ROUTE, file=MODEL_HEADER_FILE, at=offset)
    if hashlib.sha256(header).digest() != manifest.schema:
        raise ConfigError("The founder's model does not match the swarm's manifest.", CONTACT_INVITER_HINT)
    return rule_from_id(manifest.rule).weights_schema(parse_schema(header))


def _find_invitation(offer: MembershipOffer, key: Key) -> Invitation:
    invitations = [item for item in map(Invitation.from_json, offer.invitations) if item.invite.invitee == key.address]
    if not invitations:
        raise ConfigError(
            f"The founder sent no invitation, because the key 0x{key.address.hex()} is or was a member of the swarm.",
            "Ask the founder for a new ticket, and use it with a new home directory.",
        )
    if invitations[0].invite.stake:
        raise ConfigError("The swarm asks for a stake, which is never paid with a ticket.", CONTACT_INVITER_HINT)
    if invitations[0].invite.max_weight != offer.max_weight:
        raise ConfigError("The invitation has another weight than the founder offered.", CONTACT_INVITER_HINT)
    return invitations[0]


def _store_seats(folder: Path, key: Key, offer: MembershipOffer, genesis: Genesis, roster: RosterFile) -> None:
    seats = Seats(folder, genesis, roster)
    seats.save()
    if offer.seat and key.address not in seats.holders:
        raise ConfigError("The ticket carries a seat, but the founder has not granted it.", CONTACT_INVITER_HINT)
