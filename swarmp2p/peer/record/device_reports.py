"""The service that keeps `Status.devices` current, and brings all gateways' records of their devices to the founder.

A gateway sends only the rows that have changed, so a sleeping fleet causes no traffic.
"""

import json
import time
from collections.abc import Iterator
from contextlib import closing, suppress

import trio

from swarmp2p import timeouts
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.peer.context import Context
from swarmp2p.peer.devices.activity import Contact, DeviceActivity, ignore_record_errors, open_activity
from swarmp2p.peer.devices.overview import list_devices, summarize_devices
from swarmp2p.peer.devices.passes import DEVICE_TICKETS_FILE, DeviceTickets
from swarmp2p.peer.extension import Swarm

PROTOCOL = "devices.activity"
MAX_ROWS_PER_REPORT = 500
MAX_REPORT_BYTES = 128 * MAX_ROWS_PER_REPORT
REQUEST_TIMEOUT = 10.0
POLL_INTERVAL = 1.0
FIRST_TICKET_POLL_INTERVAL = 30.0
MAX_CPU_SHARE = 0.005
"""The share of the time that summaries may take. A larger fleet's summary is therefore renewed less often."""
_STORED = b"y"


class DeviceReports:
    """The service of a founder or a gateway. At any other member, it does nothing."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._swarm = Swarm(ctx)
        self._home = ctx.site.home.path
        self._founder = ctx.site.roster.founder

    async def run(self) -> None:
        ctx = self._ctx
        is_founder = ctx.store.me == self._founder
        if is_founder:
            self._swarm.serve(PROTOCOL, self._receive, max_bytes=MAX_REPORT_BYTES)
            while not (ctx.extensions.device_routes or (self._home / DEVICE_TICKETS_FILE).exists()):
                await trio.sleep(FIRST_TICKET_POLL_INTERVAL)
        elif not ctx.extensions.device_routes:
            return
        with ignore_record_errors(), closing(await trio.to_thread.run_sync(open_activity, self._home)) as activity:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_summary, activity)
                if not is_founder:
                    nursery.start_soon(self._keep_reporting, activity)

    async def _keep_summary(self, activity: DeviceActivity) -> None:
        ctx = self._ctx
        summarized = None
        while True:
            pause = POLL_INTERVAL
            with ignore_record_errors():
                version = await trio.to_thread.run_sync(activity.read_version)
                state = (version, ctx.site.roster.current.revoked_tickets, ctx.clock() // 60)
                if state != summarized:
                    seconds = await trio.to_thread.run_sync(self._summarize)
                    pause = max(pause, seconds / MAX_CPU_SHARE)
                    summarized = state
                    ctx.notify_change()
            await trio.sleep(pause)

    def _summarize(self) -> float:
        """Renew the summary, and return the CPU seconds that this took."""
        ctx = self._ctx
        started = time.thread_time()
        now = self._swarm.now
        devices = list_devices(self._home, self._swarm.revoked_tickets, ctx.hooks.member_names(), now)
        ctx.extensions.device_summary = summarize_devices(devices, now)
        return time.thread_time() - started

    async def _keep_reporting(self, activity: DeviceActivity) -> None:
        while True:
            with ignore_record_errors():
                while self._founder in self._swarm.online() and await self._report(activity) == MAX_ROWS_PER_REPORT:
                    pass
            await trio.sleep(POLL_INTERVAL)

    async def _report(self, activity: DeviceActivity) -> int:
        """Send some of the changed rows to the founder, and return how many it has stored."""
        contacts = await trio.to_thread.run_sync(activity.list_unreported, MAX_ROWS_PER_REPORT)
        rows = [
            [each.ticket, round(each.heard, 3), round(each.combined, 3), bool(each.was_clipped)] for each in contacts
        ]
        with trio.move_on_after(timeouts.adapt(REQUEST_TIMEOUT)), suppress(PeerUnreachable):
            if rows and await self._swarm.request(self._founder, PROTOCOL, json.dumps(rows).encode()) == _STORED:
                await trio.to_thread.run_sync(activity.mark_reported, contacts)
                return len(rows)
        return 0

    async def _receive(self, request: bytes, member: Address) -> bytes:
        def store() -> None:
            with closing(DeviceTickets(self._home)) as tickets, closing(open_activity(self._home)) as activity:
                activity.add([*parse_report(request, member, tickets, self._swarm.now)])

        if (self._home / DEVICE_TICKETS_FILE).exists():
            await trio.to_thread.run_sync(store)
        return _STORED


def parse_report(report: bytes, member: Address, tickets: DeviceTickets, now: float) -> Iterator[Contact]:
    """Yield the valid rows of an untrusted report. Only used tickets count, and their names are the founder's own."""
    rows = None
    with suppress(ValueError):
        rows = parse_untrusted_json(report)
    for row in rows if isinstance(rows, list) else ():
        match row:
            case [str(digest), int() | float() as heard, int() | float() as combined, bool(was_clipped)]:
                ticket = tickets.find_by_digest(digest) if digest.isascii() else None
                if ticket is not None and ticket.holder is not None and heard > 0 and combined >= 0:
                    times = min(heard, now), min(combined, now)
                    yield Contact(digest, ticket.name, ticket.max_weight > 0, member, *times, was_clipped)
