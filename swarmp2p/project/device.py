"""The device's side of `swarmp2p run --ticket`, which exchanges a device ticket for a manifest and an invitation.

A device runs its own learner, so it downloads no code, and nobody reviews the swarm's settings. It trusts the key that
its ticket names. This module stays in the memory of a small device, so it must import little.
"""

import hashlib
import stat
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import trio

from swarmp2p.common.files import read_text, write_atomically
from swarmp2p.common.home import KEY_FILE, Home, generate_and_save_member_key
from swarmp2p.common.identity import Key
from swarmp2p.common.project_dir import read_saved_command_state, save_command_state, write_file_readable_by_others
from swarmp2p.common.retries import Backoff
from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE
from swarmp2p.peer.hosting.offered_terms import CONTACT_INVITER_HINT, OFFERED_TERMS_NAME, OfferedTermsParser
from swarmp2p.peer.hosting.ticket_messages import MembershipOffer

DEVICE_STATE_FILE = "device.json"
"""A file in a device's home directory, whose key `ticket` holds the SHA-256 digest of the secret that the device used."""
INITIAL_RETRY_DELAY, MAX_RETRY_DELAY = 0.5, 10.0
"""The first and the longest delay in seconds between attempts to reach the founder."""
_TICKET_FILE_HINT = "Copy this device's file from the founder's tickets/ directory, which `swarmp2p fleet` writes."


def redeem_device_ticket(ticket_file: Path, manifest: Path, home: Path, report: Callable[[str], None]) -> Path:
    """Obtain the swarm's manifest and this device's invitation with a ticket, unless an earlier call has done so.

    The call waits for a founder that cannot be reached, and can be interrupted at any time. Once it has succeeded, it
    needs neither the founder nor the ticket file.

    Args:
        ticket_file: The file that holds the ticket.
        manifest: The path to which the swarm's manifest is written.
        home: The device's home directory. A key is created in it if there is none.
        report: Prints a message for the user.

    Returns:
        The path of the invitation, with which the peer enrolls.

    Raises:
        ConfigError: If the ticket is invalid, the founder refuses it, or `manifest` belongs to another swarm.
    """
    invitation_file, used = home / INVITATION_FILE, read_saved_command_state(home / DEVICE_STATE_FILE).get("ticket")
    is_complete = used is not None and manifest.exists() and invitation_file.exists()
    if is_complete and not ticket_file.exists():
        return invitation_file
    ticket = _read_ticket(ticket_file)
    digest = hashlib.sha256(ticket.secret).hexdigest()
    if is_complete and used == digest:
        return invitation_file
    if ticket_file.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
        report(f"Other users can read the ticket in {ticket_file}. Protect it with `chmod 600` until it is used.")
    previous = load_manifest(manifest) if manifest.exists() else None
    if previous is not None and ticket.address not in previous.founders:
        raise _other_swarm_error(manifest)  # The ticket is still unused.
    if not (home / KEY_FILE).exists():
        generate_and_save_member_key(home)
    with Home.open(home) as opened:
        offer = trio.run(_request_offer, ticket, opened.key, report)
        terms, invitation = _verify_offer(offer, ticket, opened.key)
        if previous is not None and (previous.chain_id, previous.contract) != (terms.chain_id, terms.contract):
            raise _other_swarm_error(manifest)
        # The files must survive a power cut, because the ticket stops working when the device enrolls.
        write_file_readable_by_others(manifest, render(terms))
        write_atomically(invitation_file, invitation.to_json().encode())
        save_command_state(home / DEVICE_STATE_FILE, {"ticket": digest})
    report(f"Joining the swarm {terms.name!r} as {offer.you}. Its settings are in {manifest}.")
    return invitation_file


def _read_ticket(path: Path) -> InvitationTicket:
    try:
        ticket = InvitationTicket.read(read_text(path))
    except (OSError, UnicodeError) as error:
        try:
            InvitationTicket.read(str(path))
        except ConfigError:
            reason = error.strerror if isinstance(error, OSError) else "it is not a text file"
            raise ConfigError(f"Cannot read the ticket file {path}: {reason}.", _TICKET_FILE_HINT) from None
        raise ConfigError(
            "--ticket takes a file and not the ticket itself, because other users can see a command's arguments.",
            "Save the ticket in a file that only you can read, and pass that file.",
        ) from None
    if not ticket.for_device:
        raise ConfigError(
            f"The ticket in {path} is for a partner site, which reviews the swarm before it joins.",
            "Use that ticket with `swarmp2p accept`. A founder issues tickets for devices with `swarmp2p fleet`.",
        )
    return ticket


def _other_swarm_error(manifest: Path) -> ConfigError:
    return ConfigError(
        f"The ticket is not for the swarm in {manifest}.",
        "To move this device to another swarm, remove that file and use a new home directory.",
    )


async def _request_offer(ticket: InvitationTicket, key: Key, report: Callable[[str], None]) -> MembershipOffer:
    backoff, reported = Backoff(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY), ""
    async with AsyncExitStack() as stack:
        founder = TicketClient(ticket, key, stack)
        while True:
            try:
                return await founder.step(yes=True)
            except PeerUnreachable as error:
                if error.args[0] != reported:
                    reported = error.args[0]
                    hint = error.hint or "Check that `swarmp2p fleet` is running there, and that its port is open."
                    report(f"{reported} {hint} Retrying.")
            await trio.sleep(backoff.next_delay())


def _verify_offer(offer: MembershipOffer, ticket: InvitationTicket, key: Key) -> tuple[Manifest, Invitation]:
    """Return the offered manifest and invitation. The peer checks both against the contract before it enrolls."""
    terms = OfferedTermsParser(ticket).parse(offer.terms)
    if not terms.founded or ticket.address not in terms.founders:
        raise ConfigError("The sender of the ticket has not founded the swarm that it offers.", CONTACT_INVITER_HINT)
    require_all_founders_signed(terms, OFFERED_TERMS_NAME)
    invitations = [item for item in map(Invitation.from_json, offer.invitations) if item.invite.invitee == key.address]
    if not invitations:
        raise ConfigError(
            f"The founder sent no invitation, because the key 0x{key.address.hex()} is or was a member of the swarm.",
            "Ask the founder for a new ticket, and use it with a new home directory.",
        )
    if invitations[0].invite.stake:
        raise ConfigError("The swarm asks for a stake, which a device does not pay unreviewed.", CONTACT_INVITER_HINT)
    return terms, invitations[0]
