"""The host's side of founding a contract with co-founders: the first one of a swarm, or any that succeeds it.

The co-founders may have no chain and no connection yet, so they poll the host's ticket port. The host stores each signature,
so either side may be killed at any time.

1. In a new swarm, the host waits until each co-founder has presented its ticket, which names its key.
2. The host offers the terms, still without a contract. Each co-founder that approves sends its agreement.
3. With those of all founders, the host deploys the contract, and offers the same terms with its address.
4. The co-founders sign the invitations. Once the host's own has a quorum, it starts, and they join like any member.

`FoundingSession` collects the keys and the agreements for every swarm. `RosterFoundingSession` also exchanges the roster (see
`cofounder`), from which the invitations follow. A new project has no roster yet, so its founders sign invitations as its
members do later (see `ticket_server`).
"""

from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path

import trio

from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.founder_agreement import Agreement, build_founder_approval_from_signature
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.roster import Standing
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.eip712 import Domain, domain_separator
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.core.types import NO_ADDRESS, Address
from swarmp2p.dataplane.relay.rpc_proxy import HttpResponse
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.connections.reach import Reach
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.granted_invitations import complete_invitation
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    MODEL_HEADER_FILE,
    MembershipOffer,
    StandingRequest,
    StandingResponse,
    StepRequest,
)
from swarmp2p.peer.hosting.ticket_server import NotReadyError, TicketServer
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.startup import PeerNetwork, open_network


class Awaited(StrEnum):
    """What the host waits for the co-founders to do."""

    TICKET = "to present a ticket"
    AGREEMENT = "to approve the terms"
    INVITATION = "to sign the invitations"


@dataclass(frozen=True, slots=True)
class Proposal:
    """What the co-founders learn about the next contract besides its terms.

    Attributes:
        experiment: The name of its experiment.
        merges: The merges in that experiment's earlier parts.
        model: The file of its initial model.
        cofounders: In a new swarm, the names on the co-founders' tickets.
    """

    experiment: str
    merges: int
    model: Path
    cofounders: Sequence[str] = ()


@asynccontextmanager
async def open_ticket_port(
    home: Home, options: PeerOptions, reach: Reach, network: PeerNetwork | None
) -> AsyncIterator[PeerNetwork]:
    """Listen on the host's port before its peer does, unless the `network` of its validator is open already."""
    if network is not None:
        yield network
        return
    async with open_network(home, None, options, reach, ()) as opened:
        opened[0].set_members(frozenset())
        yield opened


def issue_founder_tickets(
    tickets: TicketStore,
    names: Sequence[str],
    plan: Callable[[str], IssuedInvitationTicket],
    renew: Collection[str] = (),
) -> None:
    """Give each co-founder of a new swarm a valid ticket with the limits that `plan` returns, and remove all other tickets.

    A ticket from an interrupted call keeps its secret and its holder, unless it is named in `renew`.
    """
    existing = tickets.all()
    for name in existing.keys() - {*names}:
        tickets.remove(name)
    for name in names:
        issued = plan(name)
        kept = None if name in renew else existing.get(name)
        # An expired secret may have leaked from a mailbox. It is extended only if it is bound to its holder's key.
        if kept is not None and (not kept.has_expired or kept.holder):
            last_day = issued.last_day if kept.has_expired else kept.last_day
            issued = replace(kept, days=issued.days, max_weight=issued.max_weight, seat=issued.seat, last_day=last_day)
        tickets.put(issued)


class FoundingSession(TicketServer):
    """A ticket server that collects the co-founders' keys and agreements. A subclass offers them the terms.

    `cofounders` are the names on their tickets in a new swarm. See `TicketServer` for the other arguments.
    """

    _POLL_INTERVAL = 1.0
    """Seconds between checks for what a command has changed, such as the revocation of a lost co-founder."""

    def __init__(
        self,
        manifest: Path,
        home: Path,
        key: Key,
        terms: Manifest,
        report: Callable[[str], object],
        cofounders: Sequence[str] = (),
    ) -> None:
        super().__init__(manifest, home, key, terms, report)
        self._cofounders = cofounders
        self._agreements_without_ticket: dict[Address, tuple[str, str]] = {}
        self._notice = ""

    async def wait_for_keys(self) -> tuple[Address, ...]:
        """Return the founders of a new swarm, once each co-founder has presented its ticket."""
        while True:
            tickets = self._tickets.all()
            keys = [key for name in self._cofounders if (key := tickets[name].address) is not None]
            if len(keys) == len(self._cofounders):
                return self._key.address, *keys
            await self._wait([name for name in self._cofounders if tickets[name].address is None], Awaited.TICKET)

    async def collect_agreements(self, terms: Manifest) -> tuple[tuple[Address, ...], list[Agreement]]:
        """Return the founders that remain, and the co-founders' agreements to the completed `terms` with those founders."""
        while True:
            offered = await self._propose(terms)
            agreements = self.read_agreements(offered)
            if not (missing := [key for key in offered.founders[1:] if key not in agreements]):
                return offered.founders, [*agreements.values()]
            await self._wait([*map(self._name, missing)], Awaited.AGREEMENT)

    async def _propose(self, terms: Manifest) -> Manifest:
        """Return the terms that the co-founders are asked to sign at present."""
        return terms

    def read_agreements(self, terms: Manifest) -> dict[Address, Agreement]:
        """Return the agreements of those co-founders that have signed exactly these terms."""
        stored = {issued.address: issued.agreement for issued in self._tickets.all().values()}
        agreements = {}
        for key in terms.founders[1:]:
            cid, signature = stored.get(key) or self._agreements_without_ticket.get(key, ("", ""))
            if cid == str(terms.cid):
                agreements[key] = Agreement(cid, bytes.fromhex(signature))
        return agreements

    def _record_agreement(self, terms: Manifest, caller: Address, request: StepRequest) -> None:
        """Store a co-founder's agreement to `terms`, if its request has a new one.

        Raises:
            AgreementMissing: If the signature is not the caller's.
        """
        cid, signature = request.agreement or ("", "")
        if cid != str(terms.cid) or caller not in terms.founders[1:] or caller in self.read_agreements(terms):
            return
        build_founder_approval_from_signature(terms, caller, bytes.fromhex(signature))
        issued = next((issued for issued in self._tickets.all().values() if issued.address == caller), None)
        if issued is None:  # The host's files may be from a backup. After a restart, the co-founder sends it again.
            self._agreements_without_ticket[caller] = cid, signature
        else:
            self._tickets.put(replace(issued, agreement=(cid, signature), declined=False), is_update=True)
        self._report(f"{self._name(caller)} has approved the swarm settings.")
        self.changed.set()

    async def _wait(self, names: Sequence[str], awaited: Awaited) -> None:
        self._show_wait(names, awaited)
        with trio.move_on_after(self._POLL_INTERVAL):
            await self.changed.wait()
        self.changed = trio.Event()

    def _show_wait(self, names: Sequence[str], awaited: Awaited) -> None:
        notice = f"Waiting for {join_with_and(names)} {awaited}."
        if declined := self._list_declined(names):
            notice += f" {join_with_and(declined)} declined."
        if notice != self._notice:
            self._notice = notice
            self._report(notice)

    def _list_declined(self, names: Sequence[str]) -> list[str]:
        tickets = self._tickets.all()
        return [name for name in names if name in tickets and tickets[name].declined]

    def _name(self, key: Address) -> str:
        on_tickets = {issued.address: name for name, issued in self._tickets.all().items()}
        return on_tickets.get(key) or f"0x{key.hex()[:8]}"


class RosterFoundingSession(FoundingSession):
    """A session whose requests and offers carry the roster, for members with their own learner and for any later contract.

    Args:
        manifest: The path of the host's `swarm.toml`.
        records: The host's records.
        draft: The contract's settings, whose founders are those of the present swarm, or placeholders in a new one.
        proposal: What else the co-founders learn.
        report: Receives progress messages.
    """

    def __init__(
        self,
        manifest: Path,
        records: FounderRecords,
        draft: Manifest,
        proposal: Proposal,
        report: Callable[[str], object],
    ) -> None:
        super().__init__(manifest, records.home, records.key, draft, report, proposal.cofounders)
        self._records = records
        self._proposal = proposal
        self._tickets = records.tickets
        self._offered: Manifest | None = None
        self._salt = b""
        self._header = b""

    @contextmanager
    def serving(self, relay: ConnectionAndRpcRelay) -> Iterator[None]:
        """Answer the co-founders during the block. Any server that the port has already keeps answering the others."""
        previous = relay.desk

        async def answer(caller: Address, target: bytes, body: bytes) -> HttpResponse:
            is_other_member = previous is not None and caller not in self._terms.founders
            return await (previous if previous and is_other_member else self.answer)(caller, target, body)

        relay.desk = answer
        try:
            yield
        finally:
            relay.desk = previous

    # The steps

    async def _propose(self, terms: Manifest) -> Manifest:
        """Leave out the revoked founders, or raise `ConfigError` if fewer remain than a decision needs."""
        self._terms = terms
        file = self._records.roster
        await trio.to_thread.run_sync(file.adopt_rule, terms)
        roster = file.current
        founders = (*(key for key in terms.founders if key not in roster.revoked),)
        if len(founders) < terms.k_invite or self._key.address not in founders:
            raise ConfigError(
                f"The swarm cannot continue in another contract, because that needs its hosting founder and "
                f"{terms.k_invite} founders in all, and some have been revoked.",
                "Create a new swarm, with the last model as `initial_model`.",
            )
        if founders != terms.founders:  # The signatures of those who are left out will no longer count.
            decisions = [entry for entry in roster.counted if entry.fact.is_decision]
            await trio.to_thread.run_sync(file.endorse, decisions, self._key)
        chain_id = Genesis.parse(self._genesis).chain_id if self._genesis else 1
        self._offered = replace(terms, founders=founders, agreement=()).with_contract(chain_id, NO_ADDRESS)
        return self._offered

    async def collect_invitation(self, terms: Manifest, *, is_observer: bool) -> Invitation:
        """Return the host's invitation to the deployed swarm `terms`, once enough co-founders have signed it."""
        async with open_verified_contract_client(terms, Key.generate()) as (contract, _):
            self._salt = (await contract.state()).salt
        domain = domain_separator(Domain(terms.chain_id, terms.contract, self._salt), keccak256)
        self._terms = self._offered = terms
        if self._cofounders:
            await trio.to_thread.run_sync(self._records.admit_founders, terms)
        while True:
            roster = await trio.to_thread.run_sync(self._records.roster.refresh)
            if (admission := roster.admissions.get(self._key.address)) is not None:
                weight = 0 if is_observer else admission.max_weight
                if invitation := complete_invitation(roster, terms, domain, self._key, self._key.address, weight):
                    return invitation
            await self._wait([*map(self._name, terms.founders[1:])], Awaited.INVITATION)

    def _name(self, key: Address) -> str:
        return self._records.roster.current.names.get(key) or super()._name(key)

    # Requests

    def _authenticate(self, caller: Address, presented_proof: str) -> IssuedInvitationTicket:
        if caller in self._terms.founders[1:]:
            if (admission := self._records.roster.current.admissions.get(caller)) is not None:
                return IssuedInvitationTicket.of(admission)
            if not self._cofounders:  # The host's backup is older than the founders' admissions.
                return IssuedInvitationTicket(self._name(caller), 0, 0, holder=caller.hex(), used=True)
        if not self._cofounders:
            raise NotReadyError
        return super()._authenticate(caller, presented_proof)

    async def _answer_standing(self, caller: Address, request: StandingRequest) -> StandingResponse:
        if self._offered is None or caller not in self._offered.founders:
            raise NotReadyError
        return StandingResponse(Standing.ADMITTED.value, proposes=self._proposal.experiment)

    async def _receive_history(self, caller: Address, target: bytes, body: bytes) -> bytes:
        raise NotReadyError

    async def _complete_offer(
        self, offer: MembershipOffer, issued: IssuedInvitationTicket, caller: Address, request: StepRequest
    ) -> MembershipOffer:
        if (terms := self._offered) is None:
            absent = [name for name, each in self._tickets.all().items() if not each.address]
            return replace(offer, is_proposal=True, experiment=self._proposal.experiment, waits_for=absent)
        if caller not in terms.founders:
            raise NotReadyError
        file = self._records.roster
        if request.roster:
            try:
                await trio.to_thread.run_sync(lambda: file.add(file.verify(request.roster)))
            except MessageRefused as refusal:
                raise ValueError(refusal.args[0]) from None
            self.changed.set()
        self._record_agreement(terms, caller, request)
        return replace(
            offer,
            terms=render(self._shared_terms(terms)),
            is_proposal=True,
            salt=self._salt.hex(),
            experiment=self._proposal.experiment,
            merges=self._proposal.merges,
            seat=bool(self._genesis) and (issued.seat or request.seat),
            roster=[entry.to_json() for entry in file.current.entries.values()],
        )

    def _list_files(self) -> dict[str, tuple[int, str]]:
        if (terms := self._offered) is None:
            return {MODEL_HEADER_FILE: (0, "")}
        if not self._header:
            with initial_model_file(rule_from_id(terms.rule), self._proposal.model) as genesis:
                self._header = read_schema(genesis).head
        return {MODEL_HEADER_FILE: (len(self._header), terms.schema.hex())}

    def _read_piece(self, name: str, offset: int) -> bytes:
        return self._header[offset : offset + FILE_DOWNLOAD_CHUNK_BYTES]
