"""Everything that a founder decides about its members. It works on a home, whether or not a peer is running there.

The decisions go into the roster, where they count once a quorum of the founders has signed them. Only the tickets' secrets
and limits stay in files of their own, at the host.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from numbers import Integral, Real
from pathlib import Path
from typing import Unpack

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.pending_decisions import find_same_decision
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import (
    CONTINUE,
    RETURN,
    ROLLBACK,
    STOP,
    UNBOUND,
    Admission,
    Completion,
    Fact,
    Move,
    Pause,
    Renewal,
    Revocation,
    RoundLimit,
    SeatOffer,
    VoteOrder,
    WeightLimit,
    Withdrawal,
)
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.handover import has_own_best
from swarmp2p.core.round_rules import round_of_best_model
from swarmp2p.core.types import Address, Phase, StopReason
from swarmp2p.peer.devices.passes import DeviceTicket, DeviceTickets
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.device_tickets import (
    find_device_ticket,
    issue_device_ticket,
    list_ticket_digests,
    plan_device_ticket,
)
from swarmp2p.peer.hosting.keywords import TicketKeywords
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.ticket_messages import (
    MAX_MEMBER_AGGREGATION_WEIGHT,
    MAX_MEMBERSHIP_DAYS,
    MEMBER_NAME_PATTERN,
)
from swarmp2p.peer.hosting.ticket_planning import plan_ticket
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore

_log = logging.getLogger(__name__)


class FounderRecords:
    """The tickets and the roster in a founder's home. The methods block.

    Args:
        home: The founder's home.
        key: The founder's key.
        roster: The home's roster, if it is open already. A co-founder must pass it.
        now: Returns the chain's Unix time.
    """

    def __init__(
        self, home: Path, key: Key, roster: RosterFile | None = None, now: Callable[[], float] | None = None
    ) -> None:
        self.home = home
        self.key = key
        self._now = now or time.time
        self.roster = roster or RosterFile(home, key.address)
        self.tickets = TicketStore(home, self.roster)
        self.has_validators = bool(NodeSettings.load(home).genesis)

    def sign(self, *facts: Fact) -> None:
        """Sign facts. For a decision that is pending already, this founder's signature is added to that one."""
        roster = self.roster.current
        pending = {fact: entry for fact in facts if (entry := find_same_decision(fact, roster)) is not None}
        self.roster.sign([fact for fact in facts if fact not in pending], self.key)
        if pending:
            self.roster.endorse(pending.values(), self.key)

    # Tickets

    def issue(self, name: str, **options: Unpack[TicketKeywords]) -> IssuedInvitationTicket:
        """Implement `SwarmPeer.ticket`."""
        existing = self.tickets.all()
        issued = existing.get(name)
        if issued is None or options.get("renew") or (issued.has_expired and not issued.used):
            issued = self.store(plan_ticket(existing, name, self.has_validators, **options))
        gets_offer = bool(options.get("seat") and issued.used and self.has_validators)
        if gets_offer:
            self.offer_seats([name])
        for argument, stored in (
            ("seat", issued.seat or gets_offer),
            ("max_weight", issued.max_weight),
            ("days", issued.days),
        ):
            if options.get(argument) not in (None, stored):
                hint = f"Omit `{argument}`, or replace an unused ticket with renew=True."
                if argument == "max_weight":
                    if options.get(argument) == self.roster.current.weight_limits.get(issued.address or b""):
                        continue
                    hint = (
                        f"Omit `{argument}`, or change the limit with limit_weight({name!r}, {options.get(argument)})."
                    )
                raise ConfigError(f"The ticket of {name} has already been issued with {argument}={stored}.", hint)
        if not issued.used and _admissions_named(self.roster.current, name):
            _log.warning("The new ticket of %s admits nobody, because that member has joined with another one", name)
        return issued

    def store(self, issued: IssuedInvitationTicket) -> IssuedInvitationTicket:
        """Store a new ticket, and withdraw any that has its name."""
        if find_device_ticket(self.home, issued.name) is not None:
            raise ConfigError(f"A light device or a reader has the name {issued.name!r}.", "Use a different name.")
        if (old := self.tickets.all().get(issued.name)) is not None and not old.used:
            self.sign(Withdrawal(old.digest))
        return self.tickets.put(issued)

    def issue_for_device(
        self, name: str, *, trains: bool, max_weight: int | None = None, days: float | None = None
    ) -> DeviceTicket:
        """Implement `SwarmPeer.device_ticket` and `SwarmPeer.reader_ticket`."""
        roster = self.roster.refresh()
        if str(name).casefold() in map(
            str.casefold, (NodeSettings().name, *self.tickets.all(), *roster.names.values())
        ):
            raise ConfigError(f"A member has the name {name!r}.", "Use a different name.")
        return issue_device_ticket(self.home, roster, name, trains=trains, max_weight=max_weight, days=days)

    def replace_device(self, old: DeviceTicket, **limits: Unpack[TicketKeywords]) -> DeviceTicket:
        """Revoke a light ticket, and return a new one with its name and the omitted limits."""
        limits["max_weight"] = limits.get("max_weight") or old.max_weight or None
        limits["days"] = limits.get("days") or old.days
        new = plan_device_ticket(old.name, trains=old.max_weight > 0, **limits)
        self.revoke([old.name])
        with closing(DeviceTickets(self.home)) as tickets:
            return tickets.put(new)

    def admit(self, issued: IssuedInvitationTicket) -> None:
        """Record that a ticket's holder has accepted the terms, so that its membership starts now."""
        admission = build_admission(issued, int(self._now()))
        facts: list[Fact] = [admission]
        limit = self.roster.current.weight_limits.get(admission.key, MAX_MEMBER_AGGREGATION_WEIGHT)
        if issued.is_limit_ordered and issued.max_weight != limit:
            facts.append(WeightLimit(self.next_id(), admission.key, issued.max_weight))
        self.sign(*facts)

    def admit_founders(self, terms: Manifest) -> None:
        """Admit the founders of a new swarm with co-founders, who have used their tickets by signing its terms."""
        own = IssuedInvitationTicket(
            NodeSettings().name, MAX_MEMBERSHIP_DAYS, MAX_MEMBER_AGGREGATION_WEIGHT, holder=self.key.address.hex()
        )
        now = int(self._now())
        admissions = [build_admission(issued, now) for issued in self.tickets.all().values() if issued.address]
        admissions.append(replace(build_admission(own, now), ticket=own.holder))
        waiting = {*terms.founders} - self.roster.current.admissions.keys()
        self.sign(*(admission for admission in admissions if admission.key in waiting))

    def record_members(self, view: View, names: Mapping[Address, str]) -> None:
        """Copy the contract's memberships into the roster, in a swarm whose members invite newcomers themselves."""
        roster = self.roster.current
        now = int(self._now())
        facts: list[Fact] = []
        for member in view.members:
            key, expires = member.owner, member.expires
            if not member.status.enrolled or key in roster.revoked:
                continue
            if key not in roster.admissions:
                name = name if MEMBER_NAME_PATTERN.fullmatch(name := names.get(key, "")) else f"0x{key.hex()[:8]}"
                duration = max(0, expires - now)
                facts.append(Admission(name, key, key.hex(), False, member.max_weight, duration, False, now, expires))
            elif expires > roster.expiries[key]:
                facts.append(Renewal(key, expires))
        self.sign(*facts)

    # Members

    def require_known_names(self, names: Iterable[str]) -> None:
        """Raise `ConfigError` unless each name is that of a ticket or a member."""
        known = {*self.tickets.all(), *self.roster.current.names.values()}
        for name in names:
            if name not in known and find_device_ticket(self.home, name) is not None:
                raise ConfigError(
                    f"{name} is a light device or a reader, and this applies only to members.",
                    "For a new ticket or other limits, revoke it, and then call device_ticket() or reader_ticket().",
                )
            if name not in known:
                raise ConfigError(
                    f"No ticket or member has the name {name!r:.60}.",
                    "List the names with members() or `swarmp2p fleet --members`.",
                )

    def revoke(self, names: Sequence[str]) -> None:
        """Refuse the tickets with these names and their holders for good. Raise `ConfigError` for an unknown name."""
        devices = {name: list_ticket_digests(self.home, name) for name in names}
        known = {*self.tickets.all(), *self.roster.current.names.values()}
        members = [name for name in names if name in known or not devices[name]]
        self.require_known_names(members)
        self._require_others_than_host(members)
        tickets = self.tickets.all()
        facts = [fact for name in members for fact in self._revocations(tickets, name)]
        revoked = self.roster.current.revoked_tickets
        facts += [Revocation(name, b"", digest) for name, digests in devices.items() for digest in digests - revoked]
        self.sign(*facts)

    def _require_others_than_host(self, names: Sequence[str]) -> None:
        if (name := self.roster.current.names.get(self.roster.founder)) in names:
            raise ConfigError(
                f"Cannot revoke {name}, because that founder answers the tickets and deploys the contracts.",
                "To go on without it, create a new swarm with the last model as `initial_model`.",
            )

    def _revocations(self, tickets: Mapping[str, IssuedInvitationTicket], name: str) -> list[Revocation]:
        facts = [Revocation(name, item.key, item.ticket) for item in _admissions_named(self.roster.current, name)]
        if name in tickets:
            facts.append(Revocation(name, tickets[name].address or b"", tickets[name].digest))
        return facts

    def replace(self, name: str, **options: Unpack[TicketKeywords]) -> IssuedInvitationTicket:
        """Implement `SwarmPeer.replace`."""
        self.require_known_names([name])
        self._require_others_than_host([name])
        tickets = self.tickets.all()
        revocations = self._revocations(tickets, name)
        admitted = [admission for admission in self.roster.current.admissions.values() if admission.name == name]
        if name in tickets:
            tickets[name] = replace(tickets[name], used=False, is_revoked=False)
        elif admitted:
            tickets[name] = IssuedInvitationTicket.of(max(admitted, key=lambda admission: admission.time))
            tickets[name] = replace(tickets[name], used=False)
        if name in tickets:
            had_seat = tickets[name].seat or tickets[name].address in self.roster.current.seated
            tickets[name] = replace(tickets[name], seat=had_seat and self.has_validators)
            if limit := self.roster.current.weight_limits.get(tickets[name].address or b""):
                tickets[name] = replace(tickets[name], max_weight=limit, is_limit_ordered=True)
        issued = plan_ticket(tickets, name, self.has_validators, **options)
        self.sign(*revocations)
        return self.tickets.put(issued)

    def revoke_expelled(self, keys: Iterable[Address]) -> None:
        """Keep the expulsions of a contract that will be out of reach."""
        admissions = {admission.key: admission for admission in self.roster.refresh().current_admissions}
        self.sign(*(Revocation(item.name, key, item.ticket) for key in keys if (item := admissions.get(key))))

    def offer_seats(self, names: Iterable[str]) -> None:
        """Let the members with these names run a validator, as soon as they allow it."""
        roster = self.roster.refresh()
        keys = {admission.key for name in names for admission in _admissions_named(roster, name)}
        self.sign(*(SeatOffer(key, is_taken=False) for key in keys - roster.seated - {self.roster.founder}))

    def give_seat(self, key: Address, *, renews: bool = True) -> None:
        """Record that a member takes its seat. With `renews`, its membership has no end, as if its ticket carried one."""
        renewal = Renewal(key, int(self._now() + MAX_MEMBERSHIP_DAYS * SECONDS_PER_DAY))
        self.sign(SeatOffer(key, is_taken=True), *([renewal] if renews else []))

    def limit_weight(self, name: str, max_weight: int | None) -> None:
        """Implement `SwarmPeer.limit_weight`."""
        limit = MAX_MEMBER_AGGREGATION_WEIGHT if max_weight is None else max_weight
        if isinstance(limit, bool) or not (isinstance(limit, Integral) and 0 < limit <= MAX_MEMBER_AGGREGATION_WEIGHT):
            raise ConfigError(
                f"Invalid value for `max_weight`: {max_weight!r:.60}.",
                f"Pass a positive integer of at most {MAX_MEMBER_AGGREGATION_WEIGHT:,}, or None for no limit.",
            )
        self.require_known_names([name])
        roster = self.roster.current
        issued = self.tickets.all().get(name)
        if keys := [admission.key for admission in _admissions_named(roster, name)]:
            self.sign(
                *(
                    WeightLimit(self.next_id(), key, int(limit))
                    for key in keys
                    if roster.weight_limits.get(key) != limit
                )
            )
        elif issued is not None and not issued.used:
            self.tickets.put(replace(issued, max_weight=int(limit), is_limit_ordered=True))
        else:
            raise ConfigError(
                f"Cannot limit the weight of {name}, which has been revoked.", "Pass a present member's name."
            )

    def extend(self, days: float) -> None:
        """Grant all present members at least `days` from now."""
        if isinstance(days, bool) or not (isinstance(days, Real) and 0 < float(days) <= MAX_MEMBERSHIP_DAYS):
            raise ConfigError(
                f"Invalid value for `days`: {days!r:.60}.", f"Pass a number of at most {MAX_MEMBERSHIP_DAYS:,}."
            )
        until = int(self._now() + days * SECONDS_PER_DAY)
        keys = {admission.key for admission in self.roster.refresh().current_admissions} - {self.roster.founder}
        self.sign(*(Renewal(key, until) for key in keys))

    # Orders

    def stop(self, contract: Address) -> None:
        self._order(contract, STOP, 0, 0, UNBOUND)

    def roll_back(self, contract: Address, view: View, contracts: int) -> None:
        """Order a return to the best model. `contracts` is the version of the swarm's contracts."""
        if view.phase is Phase.STOPPED:
            raise ConfigError(
                "Cannot roll back, because the swarm has stopped.",
                "Export the best model, or continue the swarm, which starts from that model.",
            )
        if self._has_earlier_best(contract, view):
            self._order(contract, RETURN, view.max_rounds, view.head_round, view.ballot)
            return
        if (best := round_of_best_model(view, contracts)) == view.head_round:
            raise ConfigError(
                "Cannot roll back, because the latest model is the best one.",
                "To go back further, name a release, as in roll_back(NAME) or `swarmp2p fleet --rollback NAME`.",
            )
        self._order(contract, ROLLBACK, best, view.head_round, view.ballot)

    def continue_for(self, contract: Address, view: View, rounds: int | None) -> None:
        """Order a stopped swarm to merge `rounds` more times, or with None, up to its present limit."""
        if rounds is not None and (isinstance(rounds, bool) or not isinstance(rounds, Integral) or rounds < 1):
            raise ConfigError(f"Invalid value for `rounds`: {rounds!r:.60}.", "Pass a positive integer.")
        if view.phase is not Phase.STOPPED:
            raise ConfigError("Cannot continue the swarm, because it has not stopped.", "Wait until it has.")
        limit = view.max_rounds if rounds is None else min(view.merged_rounds + int(rounds), UNLIMITED_ROUNDS)
        if limit <= view.merged_rounds:
            raise ConfigError(f"The swarm has merged all of its {limit} rounds.", "Pass the number of further rounds.")
        has_earlier_best = self._has_earlier_best(contract, view)
        # An earlier order may be about to reopen the swarm. A vote for this one would then be void, but a limit stays.
        pending = self.roster.current.open_order(contract)
        may_reopen = pending is not None and pending.action == CONTINUE and pending.arg < limit
        if view.stop_reason is StopReason.MAX_ROUNDS and (view.best != view.head or has_earlier_best or may_reopen):
            self.sign(RoundLimit(self.next_id(), contract, limit, view.round))
        elif has_earlier_best:
            self._order(contract, RETURN, limit, view.round, view.ballot)
        else:
            self.reopen(contract, view, limit)

    def _has_earlier_best(self, contract: Address, view: View) -> bool:
        """Return whether the best model may be one that an earlier contract has merged, and not the latest one."""
        earlier = self.roster.refresh().earlier_training(contract)
        is_other_model = earlier.best is not None and (view.head_round > 0 or earlier.best.digest != view.head)
        return is_other_model and not has_own_best(view)

    def order_return_by_vote(self, contract: Address, view: View, limit: int) -> None:
        """Replace an order to return to the best model with the vote that returns to the model of `view.best_round`."""
        if view.phase is Phase.STOPPED:
            self._order(contract, CONTINUE, limit, view.round, view.ballot)
        elif view.best_round != view.head_round:
            self._order(contract, ROLLBACK, view.best_round, view.head_round, view.ballot)
        elif (order := self.roster.current.open_order(contract)) is not None:
            self.sign(Completion(str(order.id), took_effect=False))

    def pause(self, contract: Address, seconds: int) -> Pause:
        """Keep the members from training and merging for a time. With 0, end such a pause."""
        pause = Pause(self.next_id(), contract, seconds and int(self._now()) + seconds)
        self.sign(pause)
        return pause

    def reopen(self, contract: Address, view: View, limit: int) -> None:
        """Order the vote that reopens a stopped swarm. The contract then returns to the best model."""
        if view.best != view.head:
            _log.warning("The swarm continues from its best model, and discards the rounds after that one")
        self._order(contract, CONTINUE, limit, view.round, view.ballot)

    def ask_for_rounds(self, contract: Address, view: View, rounds: int) -> None:
        """Publish the limit that the founder's program states. Stating it again does not undo a later stop."""
        stated = self.roster.refresh().round_limits.get(contract)
        takes_back = stated is not None and not stated.round and stated.rounds > view.max_rounds
        if (stated is not None and stated.rounds == rounds) or not (rounds > view.max_rounds or takes_back):
            return
        if view.stop_reason in (StopReason.PATIENCE, StopReason.TARGET):
            _log.warning(
                "The swarm does not continue to %d rounds, because it stopped early (%s). To reopen it from its best "
                "model, call continue_swarm() or run `swarmp2p fleet --continue ROUNDS --home %s`",
                self.roster.current.origin_of(contract).earlier_merges + rounds,
                view.stop_reason.name.lower(),
                self.home,
            )
            return
        self.sign(RoundLimit(self.next_id(), contract, rounds, view.round if view.phase is Phase.STOPPED else 0))
        limit = self.roster.current.round_limits.get(contract)
        if limit is None or limit.rounds != rounds:
            _log.warning(
                "The swarm continues to %d rounds only once enough co-founders have signed that. They find the decision "
                "with proposals() or `swarmp2p vote list`, and pass its ID to sign() or `swarmp2p vote sign`",
                self.roster.current.origin_of(contract).earlier_merges + rounds,
            )

    def record_move(self, previous: Address, terms: Manifest, name: str, *, is_ordered: bool) -> None:
        self.sign(Move(self.next_id(), previous, terms.contract, name, terms.digest.hex(), is_ordered))

    def _order(self, contract: Address, action: str, arg: int, round_: int, ballot: int) -> None:
        roster = self.roster.refresh()
        pending = roster.open_order(contract)
        if pending is None or (pending.action, pending.arg, pending.round) != (action, arg, round_):
            self.sign_order(VoteOrder(self.next_id(), contract, action, arg, round_, ballot))

    def sign_order(self, order: VoteOrder) -> None:
        """Sign an order, unless the members are leaving its swarm for an earlier model, so that none would follow it."""
        roster = self.roster.refresh()
        actions = [each.action for each in roster.orders if each.contract == order.contract]
        if actions[-1:] == [RETURN] and self._now() < roster.pauses.get(order.contract, 0):
            raise ConfigError(
                "The swarm is in the middle of a rollback, so nothing was ordered.",
                "Try again once that order is done.",
            )
        self.sign(order)

    def next_id(self) -> int:
        """Return an ID that is higher than that of any fact which counts."""
        ids = (getattr(entry.fact, "id", 0) + 1 for entry in self.roster.refresh().counted)
        return max([int(self._now() * 1000), *ids])


def build_admission(issued: IssuedInvitationTicket, start: int) -> Admission:
    """Return the fact that a ticket's holder is a member from the Unix time `start` on."""
    assert issued.address is not None
    duration = round(issued.days * SECONDS_PER_DAY)
    return Admission(
        name=issued.name,
        key=issued.address,
        ticket=issued.digest,
        seat=issued.seat,
        max_weight=issued.max_weight,
        duration=duration,
        is_renewable=not issued.has_own_days and issued.days == NodeSettings().days,
        time=start,
        expires=start + duration,
    )


def _admissions_named(roster: Roster, name: str) -> list[Admission]:
    return [admission for admission in roster.current_admissions if admission.name == name]
