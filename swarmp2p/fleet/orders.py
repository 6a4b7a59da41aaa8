"""The options of `swarmp2p fleet` that give an order and report its effect, or list the members."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import trio

from swarmp2p.common.liveness import running_since
from swarmp2p.control.audit.record_tally import RecordTally
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.pending_decisions import describe_restoration
from swarmp2p.control.terms.roster_facts import CONTINUE, RETURN, ROLLBACK, STOP, Restoration
from swarmp2p.control.validator.health import LOST_CHAIN_GUIDE, read_chain_health
from swarmp2p.control.validator.program import MIN_VALIDATORS
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ChainUnreachable, ConfigError, SwarmWaiting
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.fleet.founder_home import START_NODE_HINT, ask_contract, open_contract, open_founder_records
from swarmp2p.fleet.tickets import FleetTickets
from swarmp2p.peer.devices.overview import DeviceInfo, describe_age, describe_devices, list_devices, summarize_devices
from swarmp2p.peer.files.home_summary import read_training_summary
from swarmp2p.peer.hosting import model_orders
from swarmp2p.peer.hosting.device_tickets import find_device_ticket, list_ticket_digests
from swarmp2p.peer.hosting.membership_report import (
    MemberInfo,
    Order,
    describe_collapse,
    describe_release,
    describe_renewals,
    find_order,
    list_members,
    list_orders,
    list_releases,
    list_seats,
    name_members,
)
from swarmp2p.peer.hosting.outdated_founder import (
    cancel_recovery,
    has_nothing_to_continue,
    is_recovery_ordered,
    order_recovery,
    outdated_error,
    read_missing_merge,
)

CONFIRMATION_TIMEOUT = 120.0
"""Seconds for which the command waits for the devices. The order stands afterward too."""
PROGRESS_DELAY = 2.0
"""Seconds without a further confirmation after which the command reports the progress of a deletion."""
MAX_LISTED_DEVICES = 20
"""The most light devices and readers that are listed without being asked for."""
_POLL_INTERVAL = 0.5


@dataclass(frozen=True, slots=True)
class OrderRequest:
    """The options of `swarmp2p fleet` that are orders."""

    revoke: Sequence[str] = ()
    replace: Sequence[str] = ()
    extend: float | None = None
    stop: bool = False
    rollback: str | None = None
    """The model to return to, or "" for the default."""
    more_rounds: int | None = None
    """The rounds by which to continue a stopped swarm, or 0 for its present limit."""
    weight_limits: Sequence[tuple[str, int]] = ()
    """Devices with their new limits, where 0 stands for none."""
    delete_experiment: str | None = None

    @property
    def action(self) -> str | None:
        if self.stop:
            return STOP
        if self.rollback is not None:
            return ROLLBACK
        return None if self.more_rounds is None else CONTINUE


class FleetOrders:
    """The fleet whose founder has the manifest `path` and the directory `home`. Raises `ConfigError` if there is none."""

    def __init__(self, path: Path, home: Path, report: Callable[[str], None]) -> None:
        self._records, self._manifest = open_founder_records(path, home)
        self._path = path
        self._home = home
        self._report = report
        self._tickets = FleetTickets(path.parent, home, report)

    async def _read_view(self) -> View:
        return await ask_contract(self._path, SwarmContract.state)

    async def show_members(self, lists_all: bool = False) -> None:
        """Print the members, the light devices, the orders and the releases. A long list of devices needs `lists_all`."""
        view = await self._read_view()
        tickets = self._records.tickets.all()
        roster = self._records.roster.current
        has_validators = self._records.has_validators
        members = list_members(roster, self._manifest, view, time.time(), tickets, has_validators=has_validators)
        async with open_contract(self._path) as contract:  # The record can lag behind the chain.
            tally = await RecordTally(self._home, self._manifest).read(view, contract.rpc)
        summary = read_training_summary(self._home, self._manifest, view, tally)
        for line in _format_members(members, summary):
            self._report(line)
        now = time.time()
        devices = list_devices(self._home, roster.revoked_tickets, name_members(roster, self._manifest), now)
        for line in _format_devices(devices, now, lists_all=lists_all):
            self._report(line)
        for order in list_orders(roster, self._manifest, summary):
            if order.action != "revoke" or order.waits_for:
                self._report(str(order))
        for line in (*map(str, list_releases(roster, self._manifest)), describe_collapse(roster, self._manifest)):
            if line:
                self._report(line)
        if (health := read_chain_health(self._home)) and (health.stalled or (health.validators and health.spare < 0)):
            self._report(" ".join([*health.describe(), "Until it continues, nobody can join, vote or train."]))

    def release(self, name: str, which: str | None) -> None:
        """Store a release for the founder's node, which passes it on."""
        release = model_orders.release_model(self._records, self._manifest, name, which)
        self._report(str(describe_release(release, self._records.roster.current, self._manifest)))

    async def give(self, request: OrderRequest) -> None:
        """Store orders for the founder's node, and wait until the chain shows their effect.

        Raises:
            ConfigError: If there is no such device, or an order does not suit the swarm's state.
            SwarmWaiting: If an order is stored, but has not taken full effect yet.
        """
        seats_before = self._count_seats()
        removes_needed_validator = self._is_chain_dependent_on([*request.revoke, *request.replace])
        await self._store(request)
        given = self._records.roster.current.open_order(self._manifest.contract)
        if removes_needed_validator:
            self._report(
                "The blockchain needs a validator that this order removes, and waits for it to hand over. If that device "
                f"is lost, the blockchain has stopped, and nobody can join or be expelled. See {LOST_CHAIN_GUIDE}."
            )
        if (seats := self._count_seats()) < MIN_VALIDATORS <= seats_before:
            remedy = "Start the replacement soon."
            if request.revoke:
                remedy = "Offer a seat to another device with `swarmp2p fleet --seat NAME`."
            self._report(
                f"Only {seats} seats remain, so one site will validate alone, and training stops while it is "
                f"offline. {remedy}"
            )
        try:
            async with open_contract(self._path) as contract:
                if request.replace:
                    await self._write_tickets(contract, request.replace)
                pending = await self._wait_for_effect(contract, request)
        except ChainUnreachable:
            if request.action not in (CONTINUE, ROLLBACK) or not self._has_next_part():
                raise SwarmWaiting(
                    "The order is stored, but the fleet's blockchain does not answer.",
                    f"{START_NODE_HINT}, which passes the order on{' and writes the new ticket' * bool(request.replace)}.",
                ) from None
            pending = []  # The founder restarts its chain for a handover.
        if cancelled := [order for order in pending if order.state == "cancelled"]:
            raise ConfigError(
                " ".join(map(str, cancelled)), "The founder's log and `swarmp2p status` show what happened instead."
            )
        if pending:
            raise SwarmWaiting(
                " ".join(map(str, pending)),
                "Keep the founder's node running. Devices follow a stored order when they connect, and "
                "`swarmp2p fleet --members` shows its progress.",
            )
        for name in request.revoke:
            self._report(f"Revoked {name}.")
        if request.extend is not None:
            self._report(f"All memberships last for at least {request.extend:g} more days.")
        for name, limit in request.weight_limits:
            self._report(
                f"The weight of {name} counts at most {limit}." if limit else f"The weight of {name} has no limit."
            )
        if isinstance(given, Restoration) and request.action == ROLLBACK:
            target = describe_restoration(given, self._records.roster.current).removeprefix("return ")
            self._report(f"The swarm has returned {target}.")
        elif request.action is not None:
            effects = {STOP: "has stopped", ROLLBACK: "has returned to its best model", CONTINUE: "continues"}
            self._report(f"The swarm {effects[request.action]}.")

    def _is_chain_dependent_on(self, names: Sequence[str]) -> bool:
        accounts = [f"0x{key.hex()}" for key, name in self._records.roster.refresh().names.items() if name in names]
        return (health := read_chain_health(self._home)) is not None and health.stops_without(accounts)

    def _count_seats(self) -> int:
        """Count the founder's seat, and those that devices have taken."""
        roster = self._records.roster.refresh()
        return len(list_seats(roster, self._manifest, has_validators=self._records.has_validators))

    def _has_next_part(self) -> bool:
        return self._manifest.contract in self._records.roster.refresh().continued

    async def recover(self) -> None:
        """Order the running founder to recover once its members have proved it out of date, and wait until it has."""
        home = self._home
        contract = self._manifest.contract
        if running_since(home) is None and read_missing_merge(home, contract) is None:
            raise ConfigError("The members can report only to a running founder.", f"{START_NODE_HINT}, and try again.")
        self._report("Waiting for the devices.")
        order_recovery(home)  # With the order in place, the founder and the devices have nothing to warn of.
        try:
            with trio.move_on_after(2 * CONFIRMATION_TIMEOUT):
                while is_recovery_ordered(home):  # The founder drops the order once it runs the next part.
                    if has_nothing_to_continue(home):
                        self._report(str(outdated_error(home)))
                        return
                    await trio.sleep(_POLL_INTERVAL)
                self._report("The swarm has recovered. The founder's log names the model from which it continues.")
                return
        finally:
            is_outdated = read_missing_merge(home, contract) is not None
            if not is_outdated:
                cancel_recovery(home)
        if is_outdated:
            raise SwarmWaiting(
                "The order is stored, but has not taken effect yet.", "Keep the founder and the devices running."
            )
        self._report("No member has proved that this founder is out of date, so nothing was changed.")

    async def _store(self, request: OrderRequest) -> None:
        records, contract = self._records, self._manifest.contract
        light = {name: find_device_ticket(self._home, name) for name in request.replace}
        members = [name for name in request.revoke if not list_ticket_digests(self._home, name)]
        members += [name for name, ticket in light.items() if ticket is None]
        records.require_known_names([*members, *(name for name, _ in request.weight_limits)])
        if request.delete_experiment is not None:
            model_orders.delete_experiment(records, self._manifest, request.delete_experiment)
        if request.rollback is not None:
            view = await self._read_view()
            model_orders.roll_back(records, self._manifest, view, request.rollback or None, leaving=request.revoke)
        elif request.more_rounds is not None:
            records.continue_for(contract, await self._read_view(), request.more_rounds or None)
        elif request.stop:
            records.stop(contract)
        records.revoke(request.revoke)
        for name in dict.fromkeys(request.replace):
            if (ticket := light[name]) is None:
                records.replace(name)
            else:
                records.replace_device(ticket)
        if request.extend is not None:
            records.extend(request.extend)
        for name, limit in request.weight_limits:
            records.limit_weight(name, limit or None)

    async def _write_tickets(self, contract: Control, names: Sequence[str]) -> None:
        key = self._records.key
        self._tickets.write_files(self._manifest.name, key, (await contract.addresses()).get(key.address, ()))
        for name in names:
            self._report(
                f"The old ticket and key of {name} no longer work. Use the new ticket with a new home directory."
            )

    async def _wait_for_effect(self, contract: Control, request: OrderRequest) -> list[Order]:
        """Return the orders that are not done in time. A replaced key's expulsion may need the new device's vote."""
        view = await contract.state()
        if request != OrderRequest(replace=request.replace):
            advice = " Start any that exited when the swarm stopped." if request.action == CONTINUE else ""
            self._report(f"Waiting for the devices.{advice}")
        progress = _DeletionProgress(self._report)
        with trio.move_on_after(CONFIRMATION_TIMEOUT):
            while pending := [order for order in self._find_open_orders(request, view) if order.waits_for]:
                progress.update(pending)
                view = await contract.wait_for_change(view, _POLL_INTERVAL)
        if request.delete_experiment is not None:
            deletion = find_order(self._list_orders(view), "delete", request.delete_experiment)
            for line in filter(None, [str(deletion) if deletion.state == "done" else "", deletion.remains]):
                self._report(line)
        return self._find_open_orders(request, view)

    def _list_orders(self, view: View) -> list[Order]:
        roster = self._records.roster.refresh()
        return list_orders(roster, self._manifest, read_training_summary(self._home, self._manifest, view))

    def _find_open_orders(self, request: OrderRequest, view: View) -> list[Order]:
        orders = self._list_orders(view)
        given = [order for order in orders if order.member in request.revoke]
        given += [find_order(orders, "limit", name) for name, _ in request.weight_limits]
        if request.delete_experiment is not None:
            given.append(find_order(orders, "delete", request.delete_experiment))
        if request.extend is not None:
            summary = read_training_summary(self._home, self._manifest, view)
            given.append(describe_renewals(self._records.roster.current, self._manifest, summary))
        actions = {request.action, RETURN} if request.action in (ROLLBACK, CONTINUE) else {request.action}
        given += [order for order in orders if order.action in actions][-1:]
        return [order for order in given if order.state != "done"]


class _DeletionProgress:
    """A report of who has confirmed a deletion and who is missing, whenever that has stayed the same for a moment."""

    def __init__(self, report: Callable[[str], object]) -> None:
        self._report = report
        self._order: Order | None = None
        self._report_at = math.inf

    def update(self, pending: Sequence[Order]) -> None:
        order = next((each for each in pending if each.action == "delete"), None)
        if order != self._order:
            self._order = order
            self._report_at = trio.current_time() + PROGRESS_DELAY
        elif order is not None and trio.current_time() >= self._report_at:
            self._report_at = math.inf
            self._report(f"{order} A device that is off deletes it when it returns, even if you stop this command.")


def _format_members(members: Sequence[MemberInfo], summary: TrainingSummary) -> Iterator[str]:
    rows = [("Name", "State", "Expires", "Last round", "Seat", "Key")]
    for member in members:
        expires = "-" if member.expires is None else f"{member.expires:%Y-%m-%d}"
        seat = "yes" if member.seat else "no"
        last_round = member.last_round and summary.round_in_progress(member.last_round)
        rows.append((member.name, member.state, expires, str(last_round or "-"), seat, member.address or "-"))
    return _align(rows)


def _format_devices(devices: Sequence[DeviceInfo], now: float, *, lists_all: bool) -> Iterator[str]:
    rows = [("Name", "Kind", "State", "Heard", "Gateway", "Last difference")]
    if devices and (lists_all or len(devices) <= MAX_LISTED_DEVICES):
        for device in devices:
            heard = describe_age(device.heard, now) if device.heard else "-"
            use = f"{'clipped' if device.was_clipped else 'used'} {describe_age(device.combined, now)}"
            kind = "light" if device.trains else "reader"
            rows.append(
                (device.name, kind, device.state, heard, device.gateway or "-", use if device.combined else "-")
            )
        yield from _align(rows)
    yield from describe_devices(summarize_devices(devices, now), now)
    if len(rows) <= len(devices):
        yield f"To list all {len(devices)} light devices and readers, add --all."


def _align(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
