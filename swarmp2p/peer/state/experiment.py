"""The state that lives as long as a training, which may continue in several contracts."""

from swarmp2p.control.terms.roster_facts import Origin
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.types import Address, Digest
from swarmp2p.peer.files.roster_file import RosterFile


class Experiment:
    """The place of one contract in its training, and how far this site has agreed to train."""

    def __init__(self, roster: RosterFile, contract: Address) -> None:
        self._roster = roster
        self._contract = contract
        self.approved_rounds: int | None = None
        """The number of merged rounds that this site has approved, or None if it leaves that to the others."""
        self.refused_rounds: int | None = None
        """The latest higher limit that it has not approved."""

    @property
    def origin(self) -> Origin:
        return self._roster.current.origin_of(self._contract)

    @property
    def models_before_genesis(self) -> list[Digest]:
        """The last models of the experiment's previous part, newest first. No merge may depend on them."""
        return [*map(bytes.fromhex, self.origin.ancestors.split())]

    def total_merges(self, merges: int) -> int:
        """Convert a count or a limit of this contract's merges to one of the whole experiment."""
        return min(self.origin.earlier_merges + merges, UNLIMITED_ROUNDS)

    def approves_rounds(self, rounds: int) -> bool:
        return self.approved_rounds is None or rounds <= self.approved_rounds

    def describe_approval_limit(self) -> str | None:
        """Say why this site takes no part in further rounds, or return None if it does."""
        if self.refused_rounds is None or self.approves_rounds(self.refused_rounds):
            return None
        return (
            f"This site has approved {self.total_merges(self.approved_rounds or 0)} rounds, so it does not train for the "
            f"{self.total_merges(self.refused_rounds)} that are now asked for. "
            "To take part, pass join() an `approve` function that accepts the new terms."
        )
