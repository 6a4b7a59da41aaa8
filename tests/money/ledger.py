"""Rebuilds a treasury's balances from its events, for exact comparison with its storage."""

from collections.abc import Iterable
from dataclasses import dataclass

from swarmp2p.core.treasury_types import (
    Claimed,
    Earned,
    Settled,
    Slashed,
    Staked,
    TreasuryAccountBalances,
    TreasuryEvent,
    Unstaked,
    UnstakeRequested,
)
from swarmp2p.core.types import Address
from swarmp2p.money.reward_policy import RewardPool


@dataclass(slots=True)
class _Holding:
    owed: int = 0
    stake: int = 0
    unstake_at: int = 0
    forfeit: bool = False


class Ledger:
    """Running balances. (Rounds that paid nothing leave no event, so `settled_round` is not kept.)"""

    def __init__(self, records: Iterable[TreasuryEvent] = ()) -> None:
        self.taken = 0
        self._pool = RewardPool()
        self._holdings: dict[Address, _Holding] = {}
        for record in records:
            self.enter(record)

    @property
    def pool(self) -> int:
        return self._pool.amount

    @property
    def owed(self) -> int:
        """The total owed to all accounts."""
        return sum(each.owed for each in self._holdings.values())

    @property
    def staked(self) -> int:
        """The total stake of all accounts."""
        return sum(each.stake for each in self._holdings.values())

    @property
    def accounts(self) -> tuple[Address, ...]:
        """All accounts that appear in events, sorted."""
        return tuple(sorted(self._holdings))

    def account(self, address: Address) -> TreasuryAccountBalances:
        """What one account has in the treasury."""
        held = self._holdings.get(address) or _Holding()
        return TreasuryAccountBalances(
            held.owed, held.stake, self._pool.remaining(address), held.unstake_at, held.forfeit
        )

    def enter(self, record: TreasuryEvent) -> None:
        """Apply the next event."""
        self._pool.apply([record])
        if isinstance(record, Settled):
            return
        held = self._holdings.setdefault(record.account, _Holding())
        if isinstance(record, Earned):
            held.owed += record.share + record.bonus
        elif isinstance(record, Claimed):
            held.owed -= record.amount
        elif isinstance(record, UnstakeRequested):
            held.unstake_at = record.unstake_at
        elif isinstance(record, Staked | Unstaked | Slashed):
            self._enter_stake(held, record)

    def _enter_stake(self, held: _Holding, record: Staked | Unstaked | Slashed) -> None:
        held.unstake_at = 0
        if isinstance(record, Staked):
            held.stake += record.amount
            return
        held.stake -= record.amount
        if isinstance(record, Slashed):
            self.taken += record.amount
            held.forfeit = held.forfeit or record.proven
