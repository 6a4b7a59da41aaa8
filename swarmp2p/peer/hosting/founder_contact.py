"""A member's requests to its founder that need no ticket, because the roster has the member's key.

They reach the founder's ticket server, so they also work for a member whose connections everybody refuses.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import trio
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.common.home import Home, read_seat_addresses, use_peer_home_dir
from swarmp2p.common.identity import address_from_public_key, public_key_from_multiaddr
from swarmp2p.common.retries import Backoff
from swarmp2p.common.ticket_format import TICKET_SECRET_LENGTH_BYTES, slugify_swarm_name
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Roster, Standing
from swarmp2p.core.errors import ConfigError, NotAMember, PeerUnreachable, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.own_history import OwnHistory
from swarmp2p.peer.hosting.ticket_messages import (
    STANDING_ROUTE,
    StandingRequest,
    StandingResponse,
    parse_ticket_message,
)

_log = logging.getLogger(__name__)

DOUBT_CHECK_INTERVAL = 3.0
"""Seconds for which a member's doubt must last before it asks the founder."""
FIRST_INQUIRY_DELAY, MAX_INQUIRY_DELAY = 5.0, 900.0
OTHER_EXPERIMENT_INQUIRY_DELAY = 30.0
"""Seconds between inquiries while the founder runs another experiment, since they then carry its revocations."""
_NEVER_EXPIRES = 2**16 - 1
NO_SECRET = bytes(TICKET_SECRET_LENGTH_BYTES)


class FounderRunsOtherExperiment(ConfigError):
    """The founder's answer to a member of another experiment. `entries` are from the roster, and not verified yet."""

    def __init__(self, name: str, entries: list[dict[str, Any]], contract: Address) -> None:
        super().__init__(
            f"The founder now runs the experiment {name!r}, but this member is in another one.",
            f"To follow, restart this member with experiment={name!r} or `--experiment {name}`.",
        )
        self.name = name
        self.entries = entries
        self.contract = contract


class FounderOutdated(PeerUnreachable):
    """The state of a member that knows more of the swarm's history than its founder."""

    def __init__(self, *, is_recovering: bool = False) -> None:
        self.is_recovering = is_recovering
        super().__init__(
            "The founder lacks rounds that this member has recorded, as it does when restored from an older backup.",
            "This member keeps its model, and waits. Run `swarmp2p fleet --recover` at the founder. In a project, the "
            "command is `swarmp2p open --recover`.",
        )


class FounderProposes(FounderOutdated):
    """The host's answer to a co-founder whose signatures it needs for the next contract of the experiment `name`.

    As in a recovery, the member waits without a warning, and soon asks again.
    """

    def __init__(self, name: str) -> None:
        super().__init__(is_recovering=True)
        self.name = name


def find_founder(home: Path, manifest: Manifest) -> InvitationTicket:
    """Return a ticket without a secret that leads to a swarm's founder. Raise `ConfigError` if no route is stored."""
    founder = manifest.founders[0]
    with use_peer_home_dir(home):
        multiaddrs = [*manifest.rpc, *manifest.bootstrap, *read_seat_addresses(manifest.founders)]
    book = AddressBook(home, is_read_only=True)
    endpoints = book.addresses(founder)
    public = None
    for multiaddr in multiaddrs:
        key = public_key_from_multiaddr(multiaddr) if multiaddr.startswith("/") else None
        if key is not None and address_from_public_key(key) == founder:
            public = key.format()
            with suppress(ValueError, MultiaddrError):
                endpoints.append(host_and_port(Multiaddr(multiaddr)))
    if public is None:
        raise ConfigError(f"{home} has no address of the swarm's founder.", "Pass this member's ticket again.")
    return InvitationTicket(
        slugify_swarm_name(manifest.name), NO_SECRET, public, _NEVER_EXPIRES, (*dict.fromkeys(endpoints),),
        for_device=True, relays=book.relays,
    )  # fmt: skip


async def ask_for_standing(
    home: Home, manifest: Manifest, roster: Roster, *, is_observer: bool
) -> tuple[Standing, Invitation | None]:
    """Return what the founder lets this member do, and an invitation if it needs one to enroll or renew.

    Raises:
        NotAMember: If the founder has revoked this member.
        PeerUnreachable: If the founder does not answer.
        FounderOutdated: If the founder has to recover first. It then has this member's history.
        FounderProposes: If the founder waits for this co-founder's signatures.
        FounderRunsOtherExperiment: If the founder has left this swarm for another one.
        ConfigError: If the founder refuses the request, or its answer is invalid.
    """
    standing, response = await _ask_founder(home, manifest, roster, is_observer=is_observer)
    invitation = next(map(Invitation.from_json, response.invitations), None)
    return standing, None if invitation is None or invitation.invite.stake else invitation


async def ask_for_release(home: Home, manifest: Manifest, roster: Roster, name: str) -> list[dict[str, Any]]:
    """Return the founder's unverified entries about a release. The errors are those of `ask_for_standing`."""
    _, response = await _ask_founder(home, manifest, roster, release=name)
    return response.roster


async def _ask_founder(
    home: Home, manifest: Manifest, roster: Roster, *, is_observer: bool = False, release: str = ""
) -> tuple[Standing, StandingResponse]:
    ticket = await trio.to_thread.run_sync(find_founder, home.path, manifest)
    history = await trio.to_thread.run_sync(OwnHistory, home.path, manifest)
    admission = roster.admissions.get(home.key.address)
    question = asdict(
        StandingRequest(
            manifest.contract.hex(),
            is_observer,
            round=history.newest.round,
            model=history.newest.digest.hex(),
            merges=history.newest.merges,
            roster=[entry.to_json() for entry in roster.entries.values() if entry.fact == admission],
            release=release,
        )
    )
    try:
        async with AsyncExitStack() as stack:
            client = TicketClient(ticket, home.key, stack)
            response = parse_ticket_message(StandingResponse, await client.ask(STANDING_ROUTE, **question))
            if response.wants_history and (verdict := await history.send(client, roster)).is_outdated:
                raise FounderOutdated(is_recovering=verdict.is_recovering)
        standing = Standing(response.standing)
    except ValueError as error:
        raise ConfigError(f"The founder's answer about this membership is invalid: {error!s:.100}.") from None
    if response.proposes:
        raise FounderProposes(response.proposes)
    if standing is Standing.STRANGER:
        raise PeerUnreachable("The founder has only just learned of this member.")
    if standing is Standing.REVOKED:
        raise NotAMember(
            f"The swarm's founder has revoked the key 0x{home.key.address.hex()}.",
            "Ask the founder for a new ticket, and use it with a new home directory.",
        )
    if response.experiment:
        raise FounderRunsOtherExperiment(response.experiment, response.roster, bytes.fromhex(response.contract))
    return standing, response


async def watch_standing(
    find_doubt: Callable[[], object], inquire: Callable[[], Awaitable[None]], is_urgent: Callable[[], bool]
) -> None:
    """Call `inquire` at growing intervals while a member is in doubt about its place, until cancelled.

    Args:
        find_doubt: Returns the reason for the doubt, or a false value. The intervals start again when it changes.
        inquire: Asks the founder.
        is_urgent: Returns whether the member can do nothing until it has an answer, so that the intervals stay short.

    Raises:
        NotAMember: If `inquire` does.
    """
    backoff = Backoff(FIRST_INQUIRY_DELAY, MAX_INQUIRY_DELAY)
    due = 0.0
    doubt = find_doubt()
    while True:
        earlier = doubt
        await trio.sleep(DOUBT_CHECK_INTERVAL)
        if (doubt := find_doubt()) != earlier:
            backoff.reset()
            due = 0.0
        if not (earlier and doubt) or trio.current_time() < due:
            continue
        delay = backoff.next_delay()
        try:
            await inquire()
        except NotAMember:
            raise
        except (FounderRunsOtherExperiment, FounderOutdated) as error:
            backoff.reset()
            is_about_to_move = isinstance(error, FounderOutdated) and error.is_recovering
            delay = FIRST_INQUIRY_DELAY if is_about_to_move else OTHER_EXPERIMENT_INQUIRY_DELAY
        except (SwarmError, OSError) as error:
            _log.debug("Could not ask the founder about this membership: %s", error)
        due = trio.current_time() + (FIRST_INQUIRY_DELAY if is_urgent() else delay)
