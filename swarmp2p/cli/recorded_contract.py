"""The state of a swarm's contract at the end of a local record, for commands that sign without the blockchain."""

import time

from swarmp2p.control.audit.record import Record
from swarmp2p.control.audit.record_file import RecordMissing
from swarmp2p.core.chain_view import Member, RoundResult, View
from swarmp2p.core.config import Config
from swarmp2p.core.contract_events import Acquitted, Enrolled, Expelled, KeyNamed, Updated
from swarmp2p.core.contract_state import OwnersByNodeKey
from swarmp2p.core.types import NO_DIGEST, Address, Status


class RecordedContract:
    """The reading methods of `SwarmContract`, answered from a record.

    Signing on an outdated state is harmless. A ballot names the contract's count of executed votes and an invitation
    its invitee's count of enrollments, and the contract refuses both if the count has changed.
    """

    def __init__(self, record: Record) -> None:
        self._history = record.history
        self._owners = OwnersByNodeKey()
        self._keys: dict[Address, Address] = {}
        self._enrollments: dict[Address, Enrolled] = {}
        self._updates: dict[Address, Updated] = {}
        self._expelled: set[Address] = set()
        for event in record.history.records:
            if isinstance(event, KeyNamed):
                self._owners[event.key] = event.owner
                self._keys[event.owner] = event.key
            elif isinstance(event, Enrolled):
                self._enrollments[self._owners[event.address]] = event
            elif isinstance(event, Updated):
                self._updates[self._owners[event.address]] = event
            elif isinstance(event, Expelled):
                self._expelled.add(self._owners[event.address])
            elif isinstance(event, Acquitted):
                self._expelled.discard(self._owners[event.address])

    def now(self) -> float:
        return time.time()

    async def state(self) -> View:
        return self._history.view

    async def config(self) -> Config:
        return self._history.config

    async def result(self, round_: int) -> RoundResult:
        """Return the result of a round that has merged. Raise `RecordMissing` if the record lacks it."""
        if round_ not in self._history.results:
            raise RecordMissing(
                f"The local record has no model of round {round_}.", "Try again when the blockchain answers."
            )
        return self._history.results[round_]

    async def domain(self) -> bytes:
        return self._history.domain

    async def owner_of(self, key: Address) -> Address:
        return self._owners[key]

    async def member(self, account: Address) -> Member:
        """Look up a member. One that is not enrolled lacks its index, its weight limit and its last update's identity."""
        owner = self._owners[account]
        enrollment = self._enrollments.get(owner)
        update = self._updates.get(owner)
        return self._history.view.owned_by(owner) or Member(
            index=0,
            address=self._keys.get(owner, owner),
            owner=owner,
            status=Status.BARRED if owner in self._expelled else Status.NONE,
            weight=update.weight if update else 0,
            max_weight=0,
            expires=enrollment.expires if enrollment else 0,
            last_round=update.round if update else 0,
            seq=0,
            term=enrollment.term + 1 if enrollment else 0,
            digest=NO_DIGEST,
        )
