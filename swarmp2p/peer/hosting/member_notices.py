"""The notice in which a member tells its founder about its privacy budget, relays, clock, last good model and deletions."""

import json
import logging
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from statistics import median_low
from typing import TypeAlias

from swarmp2p.common.durations import format_duration
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import NO_DIGEST, Address, Digest
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.peer.context import Context
from swarmp2p.peer.documents import DocumentType, content_id
from swarmp2p.peer.hosting.relay_changes import confirmed_relays
from swarmp2p.peer.status.status_text import list_first_names
from swarmp2p.peer.training.earlier_spending import find_recorded_budget

_log = logging.getLogger(__name__)

MAX_CLOCK_DIFFERENCE = 120.0
"""The seconds by which two clocks may differ and still agree. It includes the time that a notice takes to arrive."""
_MAX_UNIX_TIME = 2**40
_MAX_DELETIONS = 20
"""The deletions that fit into one notice. Further ones follow once the founder has recorded these."""

ReportedModel: TypeAlias = tuple[Digest, int]
"""A model, and the contract's round that merged it."""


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
        good_models: The last good model of each member, or None unless the best one has collapsed for it.
        deletions: The IDs of the deletions that each member has executed, including this one.
    """

    name = "notices"
    max_bytes = 1024

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.with_budget: set[Address] = set()
        self.relays: dict[Address, object] = {}
        self.good_models: dict[Address, ReportedModel | None] = {}
        self.deletions: dict[Address, set[int]] = {ctx.store.me: set()}
        self._is_founder = ctx.store.me == ctx.site.roster.founder
        self._clock_leads: dict[Address, float] = {}
        self._has_warned = False
        ctx.documents.register(self)

    def ids(self) -> Collection[str]:
        return () if self._is_founder else [content_id(json.dumps(self._describe()).encode())]

    def _describe(self) -> dict[str, object]:
        ctx = self._ctx
        notice: dict[str, object] = {"has_budget": has_budget(ctx), "relays": confirmed_relays(ctx)}
        if (good := ctx.experiment.good_model) is not None:
            notice["good_model"] = [good.digest.hex(), good.contract_round]
        if executed := self.deletions[ctx.store.me]:
            unconfirmed = ctx.site.roster.current.unconfirmed_deletions(ctx.store.me)
            notice["deleted"] = [each.id for each in unconfirmed if each.id in executed][:_MAX_DELETIONS]
        return notice

    def is_for(self, id_: str, member: Address) -> bool:
        return member == self._ctx.site.roster.founder

    def wants(self, id_: str) -> bool:
        return self._is_founder

    async def read(self, id_: str) -> bytes:
        return json.dumps(self._describe() | {"time": int(time.time())}).encode()

    async def add(self, data: bytes, sender: Address) -> None:
        ctx = self._ctx
        notice = parse_untrusted_json(data)
        if not (isinstance(notice, dict) and type(notice.get("time")) is int and abs(notice["time"]) < _MAX_UNIX_TIME):
            raise MessageRefused("A member's notice has no valid time.")
        if notice.get("has_budget") is True:
            self.with_budget.add(sender)
        self.good_models[sender] = _parse_model(notice.get("good_model"))
        deleted = notice.get("deleted")
        self.deletions[sender] = {each for each in deleted if type(each) is int} if isinstance(deleted, list) else set()
        ctx.notify_change()
        self.relays[sender] = notice.get("relays")
        self._clock_leads[sender] = time.time() - notice["time"]
        leads = {ctx.name_of(key, ctx.site.roster.current.names): lead for key, lead in self._clock_leads.items()}
        warning = describe_outvoted_clock(leads, len(ctx.view.members) - 1)
        if warning and not self._has_warned:
            _log.warning("%s", warning)
        self._has_warned = warning is not None


def _parse_model(value: object) -> ReportedModel | None:
    match value:
        case [str(text), int(round_)] if len(text) == 2 * len(NO_DIGEST) and 0 <= round_ < _MAX_UNIX_TIME:
            with suppress(ValueError):
                return bytes.fromhex(text), int(round_)
    return None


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
