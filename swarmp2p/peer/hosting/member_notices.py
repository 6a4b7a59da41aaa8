"""The notice in which a member tells its founder about its privacy budget, its relays and its clock."""

import json
import logging
import time
from collections.abc import Collection, Mapping
from statistics import median_low

from swarmp2p.common.durations import format_duration
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.peer.context import Context
from swarmp2p.peer.documents import DocumentType
from swarmp2p.peer.hosting.relay_changes import confirmed_relays
from swarmp2p.peer.status.status_text import list_first_names
from swarmp2p.peer.training.earlier_spending import find_recorded_budget

_log = logging.getLogger(__name__)

MAX_CLOCK_DIFFERENCE = 120.0
"""The seconds by which two clocks may differ and still agree. It includes the time that a notice takes to arrive."""
_MAX_UNIX_TIME = 2**40


def has_budget(ctx: Context) -> bool:
    return (
        ctx.manifest.epsilon is not None
        or find_recorded_budget(ctx.site.learner.capabilities, ctx.manifest) is not None
    )


class MemberNotices(DocumentType):
    """This member's notice, or at the founder, what the members' notices have said.

    Nobody passes on a notice, so the connection proves its author. The founder gets it again on each connection.

    Attributes:
        with_budget: The members that have reported a privacy budget.
        relays: The change of relays that each member has last confirmed.
    """

    name = "notices"
    max_bytes = 1024

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.with_budget: set[Address] = set()
        self.relays: dict[Address, object] = {}
        self._is_founder = ctx.store.me == ctx.site.roster.founder
        self._clock_leads: dict[Address, float] = {}
        self._has_warned = False
        ctx.documents.register(self)

    def ids(self) -> Collection[str]:
        return () if self._is_founder else [f"{has_budget(self._ctx):d}-{confirmed_relays(self._ctx)}"]

    def is_for(self, id_: str, member: Address) -> bool:
        return member == self._ctx.site.roster.founder

    def wants(self, id_: str) -> bool:
        return self._is_founder

    async def read(self, id_: str) -> bytes:
        ctx = self._ctx
        notice = {"has_budget": has_budget(ctx), "relays": confirmed_relays(ctx), "time": int(time.time())}
        return json.dumps(notice).encode()

    async def add(self, data: bytes, sender: Address) -> None:
        ctx = self._ctx
        notice = parse_untrusted_json(data)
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
