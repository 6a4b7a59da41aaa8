"""Private training in a trial, such as a simulation, whose owner already holds the data of all members.

Nothing leaves the process, so each member of a trial spends from an empty scratch ledger in memory. The real ledger is
charged only if the model is saved for use.
"""

import logging
import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.ml.privacy.run_share import epsilon_of

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Spending:
    """The steps that one member of a trial has trained under a `budget` with a name, an epsilon and a delta."""

    budget: PrivacyBudget
    entries: tuple[LedgerEntry, ...]


class ScratchLedger(Ledger):
    """A ledger in memory, which stands in for that of a `budget` with a name, an epsilon and a delta."""

    def __init__(self, budget: PrivacyBudget) -> None:
        self.budget = budget
        self.path = Path("this trial") / str(budget.data)
        self.entries = []

    @contextmanager
    def open(self) -> Iterator[None]:
        yield

    def write(self, entry: LedgerEntry) -> None:
        self.entries.append(entry)

    def record_example_hashes(self, hashes: frozenset[str]) -> list[str]:
        return []

    def count_updates(self, swarm: str, member: str) -> int:
        return sum(entry.updates for entry in self.entries if (entry.swarm, entry.member) == (swarm, member))


class Trial:
    """The scratch ledgers of one member of a trial, by the name of the dataset."""

    def __init__(self) -> None:
        self.ledgers: dict[str | None, ScratchLedger] = {}

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Send the spending of the block to these ledgers, including that of the tasks and learners that it starts."""
        token = _current_trial.set(self)
        try:
            yield
        finally:
            _current_trial.reset(token)

    @contextmanager
    def activate_for_swarm(self, contract: str) -> Iterator[None]:
        """Send to these ledgers what any thread of this process spends in the swarm with the address `contract`."""
        _trials_by_contract[contract] = self
        try:
            yield
        finally:
            del _trials_by_contract[contract]


_current_trial: ContextVar[Trial | None] = ContextVar("current_trial", default=None)
_trials_by_contract: dict[str, Trial] = {}


def find_trial(contract: str = "") -> Trial | None:
    """Return the trial to which the calling code or the swarm with the address `contract` belongs, if any."""
    return _current_trial.get() or _trials_by_contract.get(contract)


def list_spending() -> tuple[Spending, ...]:
    """Return what the member whose trial is active has spent."""
    trial = find_trial()
    ledgers = () if trial is None else trial.ledgers.values()
    return tuple(Spending(ledger.budget, tuple(ledger.entries)) for ledger in ledgers)


class UnchargedSpending:
    """What the members of a trial have spent on its model.

    Attributes:
        by_member: The spending of each member so far.
        has_disjoint_rows: Whether no example belongs to two members. Members that name the same dataset then cost only
            as much as the one that has spent most.
    """

    def __init__(self, *, has_disjoint_rows: bool = False) -> None:
        self.by_member: dict[str, Sequence[Spending]] = {}
        self.has_disjoint_rows = has_disjoint_rows
        self._label = f"trial {secrets.token_hex(8)}"
        """The label of the real ledgers' entries, by which a second `charge` finds those of the first."""

    def charge(self) -> None:
        """Record the spending in the real ledgers, once, and in all of them or none.

        Raises:
            ConfigError: If a dataset's remaining budget is too small, or a ledger cannot be used.
        """
        with ExitStack() as stack:
            charges = []
            for ledger, spending in self._sum_by_ledger():
                stack.enter_context(ledger.open())
                if not any(entry.swarm == self._label for entry in ledger.entries):
                    _require_affordable(ledger, spending)
                    charges.append((ledger, spending))
            for ledger, spending in charges:
                for entry in spending.entries:
                    ledger.write(replace(entry, swarm=self._label, member="", updates=0))
                _log.warning(
                    "Saving this model has spent epsilon = %.2f of the real privacy budget of %s.",
                    _epsilon(spending),
                    spending.budget.data,
                )

    def _sum_by_ledger(self) -> list[tuple[Ledger, Spending]]:
        """Return each real ledger with its charge, in the order in which all processes lock them."""
        groups: dict[Path, tuple[Ledger, list[Spending]]] = {}
        for spendings in self.by_member.values():
            for spending in spendings:
                if entries := tuple(entry for entry in spending.entries if entry.steps):
                    ledger = Ledger(str(spending.budget.data), spending.budget.folder)
                    groups.setdefault(ledger.path, (ledger, []))[1].append(replace(spending, entries=entries))
        return [(groups[path][0], self._combine(groups[path][1])) for path in sorted(groups)]

    def _combine(self, spendings: Sequence[Spending]) -> Spending:
        first = spendings[0]
        if self.has_disjoint_rows:
            return max(spendings, key=lambda each: _epsilon(replace(each, budget=first.budget)))
        return replace(first, entries=tuple(entry for each in spendings for entry in each.entries))


def _epsilon(spending: Spending, earlier: Sequence[LedgerEntry] = ()) -> float:
    assert spending.budget.delta is not None
    return epsilon_of([*earlier, *spending.entries], spending.budget.delta)


def _require_affordable(ledger: Ledger, spending: Spending) -> None:
    budget, total = spending.budget, _epsilon(spending, ledger.entries)
    assert budget.epsilon is not None
    if total > budget.epsilon:
        raise ConfigError(
            f"Cannot save this model: with its training, the privacy loss of {budget.data} would be epsilon = "
            f"{total:.2f}, but the budget is {budget.epsilon:g}.",
            "Keep only the metrics, which costs nothing. If the members have different data, give each budget its own name.",
        )
