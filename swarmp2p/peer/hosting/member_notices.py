"""The notice in which a member tells its founder about its privacy budget, its relays and its clock."""

import json
import logging
import time
from collections.abc import Mapping
from statistics import median_low

from swarmp2p.common.durations import format_duration
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.streams import receive_until_eof, send_with_eof
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.member_updates import ACKNOWLEDGMENT, deliver, keep_members_informed
from swarmp2p.peer.hosting.relay_changes import confirmed_relays
from swarmp2p.peer.status.status_text import list_first_names
from swarmp2p.peer.training.earlier_spending import find_recorded_budget

_log = logging.getLogger(__name__)

NOTICE_PROTOCOL_ID = f"{PREFIX}/member-notice"
MAX_CLOCK_DIFFERENCE = 120.0
"""The seconds by which two clocks may differ and still agree. It includes the time that a notice takes to arrive."""
_MAX_NOTICE_BYTES = 1024
_MAX_UNIX_TIME = 2**40


async def keep_founder_informed(ctx: Context) -> None:
    """Send this member's notice on each connection to the founder and whenever it changes, until cancelled."""

    def notice_for(member: Address) -> bytes:
        if member != ctx.site.roster.founder:
            return b""
        return json.dumps({"has_budget": has_budget(ctx), "relays": confirmed_relays(ctx)}).encode()

    async def send_with_time(member: Address, notice: bytes) -> bool:
        dated = json.loads(notice) | {"time": int(time.time())}
        return await deliver(ctx.host, NOTICE_PROTOCOL_ID, member, json.dumps(dated).encode())

    await keep_members_informed(ctx.host, notice_for, send_with_time)


def has_budget(ctx: Context) -> bool:
    return (
        ctx.manifest.epsilon is not None
        or find_recorded_budget(ctx.site.learner.capabilities, ctx.manifest) is not None
    )


class MemberNotices:
    """The founder's receiver of the notices.

    Attributes:
        with_budget: The members that have reported a privacy budget.
        relays: The change of relays that each member has last confirmed.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.with_budget: set[Address] = set()
        self.relays: dict[Address, object] = {}
        self._clock_leads: dict[Address, float] = {}
        self._has_warned = False
        ctx.host.handle(NOTICE_PROTOCOL_ID, self._receive)

    async def _receive(self, stream: Stream, sender: Address) -> None:
        ctx = self._ctx
        notice = parse_untrusted_json(await receive_until_eof(stream, _MAX_NOTICE_BYTES))
        if not (isinstance(notice, dict) and type(notice.get("time")) is int and abs(notice["time"]) < _MAX_UNIX_TIME):
            raise MessageRefused("A member's notice has no valid time.")
        if notice.get("has_budget") is True:
            self.with_budget.add(sender)
            ctx.notify_change()
        self.relays[sender] = notice.get("relays")
        self._clock_leads[sender] = time.time() - notice["time"]
        leads = {ctx.name_of(key, ctx.site.roster.current.names): lead for key, lead in self._clock_leads.items()}
        warning = describe_outvoted_clock(leads, len(ctx.view.members) - 1)
        if warning and not self._has_warned:
            _log.warning("%s", warning)
        self._has_warned = warning is not None
        await send_with_eof(stream, ACKNOWLEDGMENT)


def describe_outvoted_clock(leads: Mapping[str, float], others: int) -> str | None:
    """Return a warning if most of the `others` agree on another time. `leads` has this clock's lead on each, by name."""
    lead = median_low(leads.values())
    names = sorted(name for name, each in leads.items() if abs(each - lead) <= MAX_CLOCK_DIFFERENCE)
    if abs(lead) <= MAX_CLOCK_DIFFERENCE or 2 * len(names) <= others:
        return None
    return (
        f"The founder's clock, on this machine, is {format_duration(abs(lead))} {'ahead of' if lead > 0 else 'behind'} "
        f"the time at {list_first_names(names)}. Check it first, because the swarm's deadlines and memberships can "
        "depend on it."
    )
