"""The founder's changes of the swarm's relays, which reach the members through the roster.

A change takes two facts. The first names the new relays, and keeps the old ones in use, because they may be a member's
only way to hear of it. The second drops them once every member has reported that it is connected to a new one.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p.common.home import Home
from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.common.ticket_format import MAX_RELAYS
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Relays
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.relay_access import RETIREMENT_SECONDS, RelayString
from swarmp2p.dataplane.dialing.relay_list import RelayList, decode_passes, encode_passes
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.roster_exchange import CHECK_INTERVAL
from swarmp2p.peer.hosting.ticket_store import unused_ticket_names
from swarmp2p.peer.status.status_text import list_first_names

_log = logging.getLogger(__name__)

_RETRY_DELAY = 30.0


def choose_relays(home: Home, strings: Sequence[RelayString]) -> None:
    """Make `strings` the relays of a founder that is about to start."""
    roster = RosterFile(home.path, home.key.address)
    old = store_listed_relays(home.path, roster.current)
    passes = [string.pass_for(home.key.address) for string in strings]
    if (*passes,) != old.passes or (passes and not old.id):
        retiring = [each for each in old.in_use if each not in passes][:MAX_RELAYS]
        # An ID from the clock also supersedes the facts that a founder with an old backup does not know.
        roster.sign([Relays(max(old.id + 1, int(time.time())), _encode(passes), _encode(retiring))], home.key)
        store_listed_relays(home.path, roster.current)


def store_listed_relays(home: Path, roster: Roster) -> RelayList:
    """Bring a home's list up to date with a roster, and return it. A list that was copied there may be newer."""
    stored = RelayList.load_or_empty(home)
    fact = roster.relays
    if fact is not None and fact.id > stored.id:
        try:
            stored = stored.replaced_by(_decode(fact.passes), _decode(fact.retiring), fact.id)
        except ValueError:
            _log.warning("The founder's list of relays is malformed, so this member keeps its relays")
        else:
            stored.save(home)
    return stored


def _encode(passes: Sequence[RelayPass]) -> str:
    return " ".join(encode_passes(passes))


def _decode(text: str) -> tuple[RelayPass, ...]:
    return decode_passes(text.split()[:MAX_RELAYS])


async def follow_relays(ctx: Context) -> None:
    """Store and use the roster's relays, until cancelled."""
    applied = None
    while ctx.tls is not None:
        roster = ctx.site.roster.current
        if roster.relays == applied:
            await ctx.wait_for_change()
            continue
        try:
            stored = await trio.to_thread.run_sync(store_listed_relays, ctx.site.home.path, roster)
        except (SwarmError, OSError) as error:
            _log.warning("Could not store the swarm's new relays: %s (retrying)", error)
            await trio.sleep(_RETRY_DELAY)
        else:
            ctx.tls.dialer.set_relays(stored.in_use)
            applied = roster.relays


def confirmed_relays(ctx: Context) -> int:
    """Return the ID of a change for which this member no longer needs the old relays, or 0."""
    fact = ctx.site.roster.current.relays
    if fact is None or not fact.retiring or ctx.tls is None:
        return 0
    dialer = ctx.tls.dialer
    connected = encode_passes(each for each in dialer.book.relays if dialer.relay_problems.get(each) == "")
    return fact.id if not fact.passes or {*connected} & {*fact.passes.split()} else 0


async def retire_relays(ctx: Context, confirmed: Mapping[Address, object], report: Callable[[str], object]) -> None:
    """End the founder's pending change, if any. `confirmed` has each member's latest `confirmed_relays`."""
    reported: list[str] = []
    while (fact := ctx.site.roster.current.relays) is not None and fact.retiring:
        try:
            names = [
                each.name
                for each in ctx.site.roster.current.current_admissions
                if confirmed.get(each.key) != fact.id and each.key != ctx.store.me
            ]
            names = names or await trio.to_thread.run_sync(
                unused_ticket_names, ctx.site.home.path, ctx.view, ctx.site.roster
            )
            if confirmed_relays(ctx) and (not names or time.time() > fact.id + RETIREMENT_SECONDS):
                await trio.to_thread.run_sync(
                    ctx.site.roster.sign, [replace(fact, id=fact.id + 1, retiring="")], ctx.site.key
                )
                report("The swarm no longer uses its earlier relays.")
            elif names and names != reported:
                reported = names
                report(f"The earlier relays stay in use for {list_first_names(sorted(names))}.")
        except (SwarmError, OSError) as error:
            _log.warning("Could not retire the swarm's earlier relays: %s (retrying)", error)
            await trio.sleep(_RETRY_DELAY)
        await trio.sleep(CHECK_INTERVAL)
