"""Consortium tickets, with which a new site asks to be added to the roster. They need no blockchain."""

import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio
from pydantic import ValidationError

from swarmp2p import timeouts
from swarmp2p.common.file_names import MANIFEST_FILE, PEER_HOME_DIR
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.common.home import KEY_FILE, generate_and_save_member_key, key_of
from swarmp2p.common.identity import Key
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.manifest_file import parse_manifest, render
from swarmp2p.core.config import PeerSettings, with_swarm_facts
from swarmp2p.core.errors import ConfigError, MessageRefused, PeerUnreachable
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.relay_list import read_relays
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS
from swarmp2p.peer.hosting.invitation_ticket import (
    InvitationTicket,
    ticket_possession_hmac,
)
from swarmp2p.peer.hosting.issued_tickets import find_presented_ticket
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.offered_terms import offered_facts
from swarmp2p.peer.hosting.ticket_store import require_valid_member_name
from swarmp2p.programs.project_dir import DATA_DIR
from swarmp2p.studies.documents import Roster, RosterChange, SiteAddress, SiteId, StrictModel, address_of, site_id
from swarmp2p.studies.roster.changes import PROPOSAL_LIFETIME, find_site, is_forming, next_roster, require_admitted
from swarmp2p.studies.roster.issued_tickets import IssuedConsortiumTicket
from swarmp2p.studies.site import Site
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.channel import Channel
from swarmp2p.studies.transport.network import REQUEST_TIMEOUT, SiteDialer

ADMISSION_REQUEST = "admission"
ADMISSION_FILE = "admission.json"
"""The file in a new site's home that names the consortium for which `accept` created the folder."""
MAX_WELCOME_BYTES = 16 << 20


class _Welcome(StrictModel):
    """What the inviter sends to the holder of a ticket."""

    name: str
    manifest: str
    names: dict[SiteId, str]
    documents: list[str]


# The inviter


def issue_consortium_ticket(store: DocumentStore, name: str) -> tuple[InvitationTicket, SiteId | None]:
    """Create a ticket, which voids any earlier one for `name`. Return it with the key that it replaces, if any."""
    require_admitted(store)
    if is_forming(store):
        raise ConfigError(
            "The consortium is still waiting for its founding partners.",
            "Stop the service, and run `swarmp2p open --consortium` with the names of all partners.",
        )
    site, address = store.site, store.by_author(SiteAddress).get(store.site.id)
    endpoints = address.endpoints if address else ()
    if not (endpoints or read_relays(site.home)):
        raise ConfigError(
            "Cannot issue a consortium ticket, because this site's service has no open port.",
            "Start the service with `swarmp2p serve --listen HOST:PORT`, or run this command at a site that has "
            "an open port.",
        )
    issued = IssuedConsortiumTicket(name, replaces=find_site(store, require_valid_member_name(name)))
    issued.save(site)
    return issued.for_consortium(site, endpoints), issued.replaces


def redeem_ticket(store: DocumentStore, holder: SiteId, proof: str) -> str:
    """Bind a ticket to the first key that presents it, propose that key's admission, and return the site's name.

    Raises:
        MessageRefused: If the ticket is unknown, has expired, or was used with another key.
    """
    tickets = IssuedConsortiumTicket.load_all(store.site)
    if (issued := find_presented_ticket(tickets.values(), address_of(holder), proof)) is None:
        raise MessageRefused("The inviter does not know this ticket, or has replaced it with a newer one.")
    name = issued.name
    if issued.holder not in (None, holder):
        raise MessageRefused("This ticket has already been used with another key.")
    if issued.holder in store.roster.sites:
        return name
    expires = int(time.time()) + PROPOSAL_LIFETIME if issued.expires is None else issued.expires
    if expires <= time.time() or (issued.holder is None and issued.has_expired):
        raise MessageRefused("This ticket has expired.")
    if next_roster(store, {holder: name}, issued.replaces, expires) is None:
        raise MessageRefused(
            "This ticket cannot be used. Either the joining site's key has been in the roster before and cannot "
            "rejoin, or the consortium's sites have changed since the ticket was issued."
        )
    # A founding partner waits for the others, however long they take.
    replace(issued, holder=holder, expires=None if is_forming(store) else expires).save(store.site)
    if not is_forming(store):
        store.publish(RosterChange(name=name, add=holder, remove=issued.replaces, expires=expires))
    return name


async def send_welcome(store: DocumentStore, channel: Channel, name: str) -> None:
    """Send a ticket's holder what it needs to verify the roster and to reach the sites."""
    addresses = [item for item in store.find(SiteAddress) if item.author in store.roster.sites]
    votes = [item for item in store.find(Roster) if item.body in store.rosters]
    welcome = _Welcome(
        name=name,
        manifest=render(
            replace(
                store.site.first_swarm,
                rpc=(),
                bootstrap=(),
                settings=with_swarm_facts(PeerSettings(), store.site.first_swarm.settings),
            )
        ),
        names={site: text for site, text in store.site.local_names().items() if site in store.roster.sites},
        documents=[
            store.read_bytes(item.id).decode() for item in sorted([*votes, *addresses], key=lambda item: item.sort_key)
        ],
    )
    await channel.send()
    await channel.send(**welcome.model_dump())


# The new site


def accept_consortium_ticket(
    ticket: InvitationTicket, requested: Path | None, listen: Sequence[str] = (), announce: Sequence[str] = ()
) -> tuple[DocumentStore, str]:
    """Create a site's folder and ask for its admission. Return its documents and its name. This is safe to repeat."""
    folder = _prepare_folder(ticket, requested)
    home = folder / PEER_HOME_DIR
    if not (home / KEY_FILE).exists():
        generate_and_save_member_key(home)
    key = key_of(home)
    if listen or announce:
        NodeSettings.load(home).with_addresses(listen, announce).save(home)
    ticket.store_routes(home)
    welcome = trio.run(_request_admission, ticket, key, AddressBook(home, is_read_only=True))
    manifest = parse_manifest(welcome.manifest, f"the inviter's {MANIFEST_FILE}")
    if manifest.digest != ticket.consortium:
        raise MessageRefused("The inviter's consortium is not the one named in the ticket.", "Ask for a new ticket.")
    require_all_founders_signed(manifest, f"the inviter's {MANIFEST_FILE}")
    store = DocumentStore(Site(folder.resolve(), key, manifest, manifest.digest.hex()))
    for text in welcome.documents:
        store.add(text.encode(errors="replace"))
    if site_id(ticket.address) not in store.roster.sites:
        raise MessageRefused("The inviter is not in the consortium's roster.", "Ask another site for a ticket.")
    if not (folder / MANIFEST_FILE).exists():
        names = {site: name for site, name in welcome.names.items() if site in store.roster.sites}
        with_names(names_file(folder / MANIFEST_FILE), names | {store.site.id: require_valid_member_name(welcome.name)})
        (folder / DATA_DIR).mkdir(exist_ok=True)
        manifest = replace(manifest, rpc=(), bootstrap=(), settings=offered_facts(manifest))
        write_file_readable_by_others(folder / MANIFEST_FILE, render(manifest))
    return store, require_valid_member_name(welcome.name)


def _prepare_folder(ticket: InvitationTicket, requested: Path | None) -> Path:
    assert ticket.consortium is not None
    state = {"consortium": ticket.consortium.hex()}

    def matches_ticket(path: Path) -> bool:
        return read_saved_command_state(path / PEER_HOME_DIR / ADMISSION_FILE) == state

    folder = ticket.choose_folder(requested, matches_ticket)
    if not matches_ticket(folder):
        if folder.is_file() or any(folder.glob("*.toml")) or (folder / PEER_HOME_DIR / KEY_FILE).exists():
            raise ConfigError(
                f"{folder.absolute()} is already used for something else.", "Choose a new directory with --folder."
            )
        folder.mkdir(parents=True, exist_ok=True)
        save_command_state(folder / PEER_HOME_DIR / ADMISSION_FILE, state)
    return folder


async def _request_admission(ticket: InvitationTicket, key: Key, book: AddressBook) -> _Welcome:
    dialer, proof = SiteDialer(key, book), ticket_possession_hmac(ticket.secret, key.address)
    request: dict[str, Any] = {"type": ADMISSION_REQUEST, "proof": proof}
    try:
        with trio.fail_after(timeouts.adapt(2 * REQUEST_TIMEOUT)):
            channel, _ = await dialer.request(site_id(ticket.address), **request)
            async with channel:
                return _Welcome.model_validate(await channel.receive(MAX_WELCOME_BYTES))
    except CONNECTION_ERRORS as error:
        raise PeerUnreachable(
            f"Cannot reach the inviter at {ticket.endpoints_text}: {str(error) or 'the connection timed out'}.",
            "Ask the inviter to keep `swarmp2p serve` running, and run this command again.",
        ) from None
    except MessageRefused as error:
        raise MessageRefused(error.args[0], "Ask the person who invited you for a new ticket.") from None
    except ValidationError:
        raise MessageRefused("The inviter's answer is malformed.", "Upgrade swarmp2p at both sites.") from None
