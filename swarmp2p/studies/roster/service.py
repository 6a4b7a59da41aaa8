"""The service's part in roster changes: answering tickets, awaiting admission, and following the first swarm."""

import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import trio

from swarmp2p.control.audit.record import ConfirmedHistory, load_record, record_path
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.departure import HANDOVER_TIMEOUT
from swarmp2p.core.contract_events import Acquitted, Enrolled, Expelled, SwarmContractEvent
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.hosting.invitation_ticket import address_set_fingerprint
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import SiteAddress, SiteId, address_of, site_id
from swarmp2p.studies.roster.changes import (
    describe_admission,
    former_and_current_sites,
    key_fingerprint,
    name_pending_rosters,
    next_roster,
    pending_rosters,
    sign_roster,
    signed_candidate,
)
from swarmp2p.studies.roster.formation import report_formation
from swarmp2p.studies.roster.tickets import ADMISSION_REQUEST, redeem_ticket, send_welcome
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.channel import Channel
from swarmp2p.studies.transport.network import Endpoint

_log = logging.getLogger(__name__)

RECORD_POLL_INTERVAL = 5.0
_MAX_ANNOUNCEMENTS = 1000
_IDLE_TIME_PER_READ = 20
"""The multiple of the time spent reading the record that passes before it is read again."""


def start_roster_tasks(ctx: ServiceContext, nursery: trio.Nursery, endpoints: tuple[Endpoint, ...]) -> None:
    """Answer tickets, follow the roster, and publish this site's `endpoints` as soon as it is in the roster."""

    async def answer_ticket(channel: Channel, request: dict[str, Any]) -> None:
        name = redeem_ticket(ctx.store, channel.remote, str(request.get("proof")))
        ctx.notify_change()
        await send_welcome(ctx.store, channel, name)

    ctx.network.public_handlers[ADMISSION_REQUEST] = answer_ticket
    if ctx.me in ctx.store.roster.sites:
        ctx.publish(SiteAddress(endpoints=endpoints))
    nursery.start_soon(
        ctx.retry_until_done, "roster task", partial(_follow_roster, ctx, SiteAddress(endpoints=endpoints))
    )
    follow_membership = _follow_first_swarm if ctx.site.has_first_swarm else report_formation
    nursery.start_soon(ctx.retry_until_done, "membership task", partial(follow_membership, ctx))


async def _follow_roster(ctx: ServiceContext, address: SiteAddress) -> None:
    store, roster, announced = ctx.store, ctx.store.roster, set[str]()
    while True:
        if store.roster != roster:
            roster, names = store.roster, store.names()
            sites = join_with_and(sorted(names[site] for site in roster.sites))
            ctx.report(f"Roster {roster.number} has taken effect. The consortium's sites are {sites}.")
            fingerprint = address_set_fingerprint(*map(address_of, roster.sites))
            ctx.report(f"All sites should see this key fingerprint: {fingerprint}")
            if ctx.me in roster.sites:
                ctx.publish(address)
        ctx.set_notice("roster", _describe_exclusion(store))
        for name, item in name_pending_rosters(store).items():
            if item.needs_review and item.full_name not in announced and len(announced) < _MAX_ANNOUNCEMENTS:
                announced.add(item.full_name)
                ctx.report(
                    f"{store.names()[item.proposer]} proposes to {item.description}. Review it with "
                    f"`swarmp2p study approve {name}`."
                )
        revision = store.roster_revision
        while store.roster_revision == revision:
            await ctx.changed.wait()


def _describe_exclusion(store: DocumentStore) -> str | None:
    if store.site.id in store.roster.sites:
        return None
    if store.site.id in former_and_current_sites(store):
        return "This site has been removed from the consortium. To rejoin it, accept a new ticket in a new folder."
    return (
        f"This site is waiting for admission, which {describe_admission(store)}. Its key fingerprint is "
        f"{key_fingerprint(store.site.id)}."
    )


def membership_from_events(events: Sequence[SwarmContractEvent]) -> dict[SiteId, bool]:
    """Return whether each account that has enrolled or was expelled belongs in the roster. Observers are omitted."""
    enrolled = [site_id(event.address) for event in events if isinstance(event, Enrolled) and event.max_weight]
    verdicts = {
        site_id(event.address): isinstance(event, Acquitted)
        for event in events
        if isinstance(event, Expelled | Acquitted)
    }
    return dict.fromkeys(enrolled, True) | {site: False for site, is_acquitted in verdicts.items() if not is_acquitted}


def _due_changes(store: DocumentStore, membership: dict[SiteId, bool]) -> list[SiteId]:
    known = former_and_current_sites(store)
    return [
        site for site, belongs in membership.items() if (site not in known if belongs else site in store.roster.sites)
    ]


def sign_proven_change(store: DocumentStore, membership: dict[SiteId, bool]) -> bool:
    """Sign the next enrollment or expulsion in the verified `membership`, if possible. Return whether one was signed."""
    due = _due_changes(store, membership)
    if not due or store.site.id not in store.roster.sites or signed_candidate(store) is not None:
        return False
    expires = (int(time.time()) // SECONDS_PER_DAY + 2) * SECONDS_PER_DAY  # Sites that sign on the same day agree.
    changes = (({site: ""}, None) if membership[site] else ({}, site) for site in due)
    proven = [body for add, remove in changes if (body := next_roster(store, add, remove, expires)) is not None]
    # A new candidate would split the votes, so one that already has signatures goes first.
    signed = [item.body for item in pending_rosters(store) if item.signers]
    choices = [body for body in signed if any(body.sites == other.sites for other in proven)] if signed else proven
    if choices:
        sign_roster(store, choices[0])
    return bool(choices)


def _read_membership(path: Path, manifest: Manifest, *, verify: bool) -> dict[SiteId, bool]:
    events = ConfirmedHistory.read(path, manifest).events
    return membership_from_events(load_record(path, manifest).history.records[: len(events)] if verify else events)


async def _wait_until_voted_out(ctx: ServiceContext, site: SiteId) -> None:
    """Give an expelled site's validator time to hand over, because its removal from the roster disconnects it."""
    with trio.move_on_after(HANDOVER_TIMEOUT):
        while (node := ctx.validator) and str(node.genesis) == NodeSettings.load(ctx.site.home).genesis:
            if node.status and not node.status.counts_on(site):
                return
            await trio.sleep(RECORD_POLL_INTERVAL)


async def _follow_first_swarm(ctx: ServiceContext) -> None:
    """Sign the changes that the first swarm's record proves. The record is audited only if it shows a new change."""
    manifest, version, membership = ctx.site.first_swarm, (0, 0), dict[SiteId, bool]()
    path = record_path(ctx.site.home, manifest)
    while True:
        started_at = trio.current_time()
        try:
            with suppress(FileNotFoundError):
                status = path.stat()
                if version != (version := (status.st_size, status.st_mtime_ns)):
                    claimed = await trio.to_thread.run_sync(lambda: _read_membership(path, manifest, verify=False))
                    if not _due_changes(ctx.store, claimed):
                        membership = {}
                    elif claimed != membership:
                        membership = {}
                        membership = await trio.to_thread.run_sync(
                            lambda: _read_membership(path, manifest, verify=True), abandon_on_cancel=True
                        )
            for site in [site for site in _due_changes(ctx.store, membership) if not membership[site]]:
                await _wait_until_voted_out(ctx, site)
            if sign_proven_change(ctx.store, membership):
                ctx.notify_change()
        except (SwarmError, OSError) as error:
            _log.info(
                "Could not update the consortium's list of sites from the membership history of its first swarm: %s",
                error,
            )
        await trio.sleep(max(RECORD_POLL_INTERVAL, _IDLE_TIME_PER_READ * (trio.current_time() - started_at)))
