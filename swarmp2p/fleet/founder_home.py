"""`FounderHome`, which manages an app or a fleet from its founder's home, in any process."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Unpack

import trio
from multiformats import CID

from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import KEY_FILE, Key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ChainUnreachable, ConfigError
from swarmp2p.peer.files.home_summary import read_training_summary
from swarmp2p.peer.hosting import model_orders
from swarmp2p.peer.hosting.creating import load_own_swarm
from swarmp2p.peer.hosting.device_tickets import format_device_ticket
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.home_description import describe_home, find_manifest
from swarmp2p.peer.hosting.keywords import TicketKeywords
from swarmp2p.peer.hosting.membership_report import (
    MemberInfo,
    Order,
    ReleaseInfo,
    describe_release,
    find_order,
    list_members,
    list_orders,
    list_releases,
)
from swarmp2p.peer.hosting.migration import migrate_home
from swarmp2p.peer.hosting.stored_role import Role
from swarmp2p.peer.hosting.ticket_planning import format_ticket
from swarmp2p.peer.options import require_known_keywords

START_NODE_HINT = "Start the founder's node with `swarmp2p fleet` or its app"


def open_founder_records(manifest: Path, home: Path) -> tuple[FounderRecords, Manifest]:
    """Return the records and the present swarm of a founder's home. Raise `ConfigError` for any other directory."""
    if not (home / KEY_FILE).exists():
        raise ConfigError(
            f"The home directory {home} has no key, so it is not that of a fleet's founder.",
            "Pass the --home with which you started `swarmp2p fleet`, or the `home` of your app's create().",
        )
    if describe_home(home, manifest).role is Role.TICKET_HOLDER:
        raise ConfigError(
            f"The member in {home} has joined with a ticket, and only the founder manages the members.",
            "Run the command with the founder's --home.",
        )
    key = key_of(home)
    if (terms := load_own_swarm(manifest, home, key.address)) is None:
        raise ConfigError(f"There is no {manifest} here.", "Run the command in the fleet's directory.")
    records = FounderRecords(home, key)
    migrate_home(home, records, terms.contract)
    return records, terms


@asynccontextmanager
async def open_contract(manifest: Path) -> AsyncIterator[SwarmContract]:
    async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
        yield contract


async def ask_contract[ResultT](manifest: Path, ask: Callable[[SwarmContract], Awaitable[ResultT]]) -> ResultT:
    try:
        async with open_contract(manifest) as contract:
            return await ask(contract)
    except ChainUnreachable:
        raise ChainUnreachable("The fleet's blockchain does not answer.", f"{START_NODE_HINT}.") from None


class FounderHome:
    """The founder's side of an app or a fleet, for a program other than the one that runs its peer.

    The methods work as those of `SwarmPeer` with the same names. They block, and read the blockchain, so an embedded one
    needs the founder's peer to be running. That peer passes the orders on. The object follows the home into new experiments.

    Args:
        home: The home directory that `create` or `swarmp2p fleet` has prepared.

    Raises:
        ConfigError: If that is not a founder's home.

    Example:
        ```python
        founder = swarmp2p.FounderHome("north")
        print(founder.release("v1"))
        print(founder.ticket("apac"))
        ```
    """

    def __init__(self, home: str | Path) -> None:
        self._home = expand_user(home).absolute()
        self._manifest = find_manifest(self._home) or self._home / MANIFEST_FILE
        self._open()

    def _open(self) -> tuple[FounderRecords, Manifest]:
        return open_founder_records(self._manifest, self._home)

    def _ask[ResultT](self, ask: Callable[[SwarmContract], Awaitable[ResultT]]) -> ResultT:
        with ThreadPoolExecutor(1) as thread, unwrapped():  # The caller's thread may have an event loop.
            return thread.submit(trio.run, ask_contract, self._manifest, ask).result()

    def _read_view(self) -> View:
        return self._ask(SwarmContract.state)

    def _read_addresses(self, founder: Key) -> Sequence[str]:
        if addresses := self._ask(SwarmContract.addresses).get(founder.address):
            return addresses
        raise ConfigError("The founder's peer is still starting.", "Try again in a moment.")

    def ticket(self, name: str, **options: Unpack[TicketKeywords]) -> str:
        """Return the ticket with which one member can `join`. See `SwarmPeer.ticket`.

        Args:
            name: A name for the member.
            **options: `seat`, `max_weight`, `days`, `ticket_days` and `renew`.

        Returns:
            One line of text, which is a secret until it has been used.
        """
        require_known_keywords("ticket", options, TicketKeywords)
        records, terms = self._open()
        addresses = self._read_addresses(records.key)
        return format_ticket(records.issue(name, **options), terms.name, records.key, addresses, self._home)

    def replace(self, name: str, **options: Unpack[TicketKeywords]) -> str:
        """Revoke a member whose key is lost, and return a new ticket with its name. See `SwarmPeer.replace`.

        Args:
            name: The name on the member's ticket.
            **options: The limits of `ticket`. They default to those of the old one.

        Returns:
            The ticket, which must be used with a new home directory.
        """
        require_known_keywords("replace", options, TicketKeywords)
        records, terms = self._open()
        addresses = self._read_addresses(records.key)
        return format_ticket(records.replace(name, **options), terms.name, records.key, addresses, self._home)

    def device_ticket(self, name: str, *, max_weight: int | None = None, days: float | None = None) -> str:
        """Return the ticket with which one light device can `check_in` and train. See `SwarmPeer.device_ticket`.

        Args:
            name: A name for the device.
            max_weight: The most rows that the device counts for.
            days: The number of days for which it may take part.

        Returns:
            One line of text, which is a secret until it has been used.
        """
        return self._issue_for_device(name, trains=True, max_weight=max_weight, days=days)

    def reader_ticket(self, name: str, *, days: float | None = None) -> str:
        """Return the ticket with which one reader can download models. See `SwarmPeer.reader_ticket`.

        Args:
            name: A name for the reader.
            days: The number of days for which it has access.

        Returns:
            One line of text, which is a secret until it has been used.
        """
        return self._issue_for_device(name, trains=False, max_weight=None, days=days)

    def _issue_for_device(self, name: str, *, trains: bool, max_weight: int | None, days: float | None) -> str:
        records, terms = self._open()
        addresses = self._read_addresses(records.key)
        ticket = records.issue_for_device(name, trains=trains, max_weight=max_weight, days=days)
        return format_device_ticket(ticket, terms.name, records.key, addresses, self._home)

    def members(self) -> list[MemberInfo]:
        """List the members and the unused tickets. See `SwarmPeer.members`.

        Returns:
            The founder, and then the others by name.
        """
        records, terms = self._open()
        roster, tickets = records.roster.current, records.tickets.all()
        return list_members(
            roster, terms, self._read_view(), time.time(), tickets, has_validators=records.has_validators
        )

    def orders(self) -> list[Order]:
        """List the founder's orders with their progress. See `SwarmPeer.orders`.

        Returns:
            The orders.
        """
        return self._list_orders(*self._open(), self._read_view())

    def _list_orders(self, records: FounderRecords, terms: Manifest, view: View) -> list[Order]:
        return list_orders(records.roster.current, terms, read_training_summary(self._home, terms, view))

    def _give(self, store: Callable[[FounderRecords, Manifest, View], object]) -> list[Order]:
        """Store an order, and return all. The chain is read first, so that its error leaves nothing half done."""
        records, terms = self._open()
        view = self._read_view()
        store(records, terms, view)
        return self._list_orders(records, terms, view)

    def revoke(self, name: str) -> Order:
        """Make the members refuse a ticket and its holder for good. See `SwarmPeer.revoke`.

        Args:
            name: The name on the member's ticket.

        Returns:
            The order's present state.
        """
        return find_order(self._give(lambda records, *_: records.revoke([name])), "revoke", name)

    def limit_weight(self, name: str, max_weight: int | None) -> Order:
        """Raise or lower the limit on a member's weight. See `SwarmPeer.limit_weight`.

        Args:
            name: The name on the member's ticket.
            max_weight: The new limit, or None for none.

        Returns:
            The order's present state.
        """
        return find_order(self._give(lambda records, *_: records.limit_weight(name, max_weight)), "limit", name)

    def release(self, name: str, which: str | CID | None = None) -> ReleaseInfo:
        """Give a merged model a name, under which all members keep it. See `SwarmPeer.release`.

        Args:
            name: The name, which never changes its model.
            which: "best", "latest", an earlier release, or the CID of one of those.

        Returns:
            The release.
        """
        records, terms = self._open()
        return describe_release(model_orders.release_model(records, terms, name, which), records.roster.current, terms)

    def releases(self) -> list[ReleaseInfo]:
        """List the releases. See `SwarmPeer.releases`.

        Returns:
            The releases, with the newest one last.
        """
        records, terms = self._open()
        return list_releases(records.roster.current, terms)

    def roll_back(self, to: str | None = None) -> Order:
        """Make the members continue from an earlier model. See `SwarmPeer.roll_back`.

        Args:
            to: The name of a release, "best", or "good" for the last good model.

        Returns:
            The order's present state.
        """
        return self._give(lambda records, terms, view: model_orders.roll_back(records, terms, view, to))[-1]

    def delete_experiment(self, name: str) -> Order:
        """Make all members delete an earlier experiment. See `SwarmPeer.delete_experiment`.

        Args:
            name: The experiment's name.

        Returns:
            The order's present state.
        """
        orders = self._give(lambda records, terms, _: model_orders.delete_experiment(records, terms, name))
        return find_order(orders, "delete", name)
