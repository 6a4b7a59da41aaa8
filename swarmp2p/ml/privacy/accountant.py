"""Tracking of a member's remaining differential privacy budget, backed by its privacy ledger."""

import logging
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import TypedDict

from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy import ledger
from swarmp2p.ml.privacy.budget import BUDGET_EXHAUSTED_AT_SPENT_FRACTION, PrivacyBudget
from swarmp2p.ml.privacy.epsilon import DpSgdStepCounts, calibrate_noise, compute_epsilon, max_affordable_steps
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.ml.privacy.trial import ScratchLedger, find_trial

_log = logging.getLogger(__name__)

_UNUSED_NOISE = 1.0
"""The noise multiplier while no step can be granted. The ledger's entries for updates without steps need one."""


class BudgetReport(TypedDict):
    """A member's report on its privacy budget: the dataset, the epsilon spent, the epsilon allowed, and delta."""

    data: str | None
    epsilon: float
    """The epsilon that has been spent so far."""
    budget: float
    delta: float


class PrivacyAccountant:
    """An accountant that grants DP-SGD steps for as long as a privacy budget lasts.

    A learner may be older than its swarm, so the accountant chooses between the real ledger and that of a trial at each use.

    Args:
        budget: The privacy budget, which must have an epsilon.
        examples: The number of examples in the dataset.
        rate: The probability that an example is sampled for a step.
        steps: The planned number of steps. `budget.steps` takes precedence. With None, `plan_steps` supplies it later.
        hashes: Hashes of some examples, used to detect the same data under another name.

    Raises:
        ConfigError: The budget has no epsilon, or the ledger cannot be used.
    """

    def __init__(
        self,
        budget: PrivacyBudget,
        *,
        examples: int,
        rate: float,
        steps: int | None,
        hashes: frozenset[str] = frozenset(),
    ) -> None:
        if budget.epsilon is None:
            raise ConfigError(
                "The privacy budget has no epsilon.", 'Set one, for example: PrivacyBudget("patients", epsilon=8).'
            )
        self._budget, self._rate = budget, rate
        self._name = budget.data or "the dataset"
        self._epsilon = budget.epsilon
        self._addresses = "", ""
        """The addresses of the swarm's contract and of the member."""
        self._delta = budget.delta_of(examples)
        if self._delta * examples >= 1:
            _log.warning(
                "delta=%g is too large for %s: with this delta, the privacy guarantee would allow one of the %d "
                "examples to be disclosed completely. Omit `delta` from PrivacyBudget(…), or set it far below %.2g.",
                self._delta,
                self._name,
                examples,
                1 / examples,
            )
        self._hashes = hashes
        self._planned_steps = budget.steps or steps
        self._start_accounting(self._choose_ledger(None))

    def _choose_ledger(self, current: Ledger | None) -> Ledger | None:
        """Return the ledger to which training is charged now.

        Raises:
            ConfigError: The learner has trained in a trial, and is now used outside one.
        """
        budget = self._budget
        if budget.data is None:
            return None
        trial = find_trial(self._addresses[0])
        if isinstance(current, ScratchLedger) and any(entry.steps for entry in current.entries):
            if trial is None:
                raise ConfigError(
                    f"This learner was trained in a simulation or a test, which the privacy ledger of {self._name} does "
                    "not record. Its weights and its optimizer would carry that training into a real swarm.",
                    "Create a new model, optimizer and learner.",
                )
            trial.ledgers[budget.data] = current
        if trial is not None:
            return trial.ledgers.setdefault(budget.data, ScratchLedger(replace(budget, delta=self._delta)))
        if type(current) is ledger.privacy_ledger_class:
            return current
        return ledger.privacy_ledger_class(budget.data, budget.folder)

    def _follow_ledger(self) -> None:
        if (chosen := self._choose_ledger(self._ledger)) is not self._ledger:
            self._start_accounting(chosen)

    def _start_accounting(self, chosen: Ledger | None) -> None:
        """Count the spending in a ledger, and choose the noise for what it leaves."""
        self._ledger = chosen
        self._warn_of_other_names()
        self._spent: Counter[tuple[float, float]] = Counter()
        self._entries_counted = 0
        """The number of ledger entries that `_spent` includes."""
        self._affordable_steps = 0
        """The number of further steps that are known to fit the budget. Granting them requires no computation."""
        self._lookahead_factor = 1
        """The multiple of the requested steps that the next budget check covers."""
        self._has_entry = False
        """Whether the ledger already has an entry for the next update."""
        self.is_spent = False
        """Whether the budget is too small for another step."""
        with self._open_ledger():
            share = self._request_share()
            self._steps_left_in_share = None if share is None else share[1]
            """In a run of a study, the number of steps that the node will still grant."""
        noise = share[0] if share else self._budget.noise_multiplier
        self._has_chosen_noise = noise is not None
        self.noise = noise or _UNUSED_NOISE
        """The noise multiplier: the standard deviation of the noise, in units of the clipping norm."""
        if self._planned_steps is not None:
            self._choose_noise(math.ceil(self._planned_steps))

    def _warn_of_other_names(self) -> None:
        if self._ledger is not None and self._hashes and (others := self._ledger.record_example_hashes(self._hashes)):
            _log.warning(
                "The datasets %s and %s share examples but have separate privacy budgets, so neither budget "
                "tracks the combined privacy loss. Use a single name for this data: PrivacyBudget(%r, …).",
                ", ".join(others),
                self._name,
                others[0],
            )

    def plan_steps(self, steps: int) -> None:
        """Choose the noise with which the budget lasts for `steps` steps, unless it has already been chosen.

        Raises:
            ConfigError: The steps are those of a swarm with unlimited rounds, or the ledger cannot be used.
        """
        self._follow_ledger()
        self._choose_noise(steps)

    def _choose_noise(self, steps: int) -> None:
        if not self._has_chosen_noise:
            with self._open_ledger():
                self.noise = self._calibrate_noise(steps)
            self._has_chosen_noise = True

    def _request_share(self) -> tuple[float, int] | None:
        budget = self._budget
        if self._ledger is None:
            return None
        return self._ledger.request_share(
            epsilon=float(self._epsilon),
            delta=float(self._delta),
            rate=float(self._rate),
            steps=None if budget.steps is None else math.ceil(budget.steps),
            noise=None if budget.noise_multiplier is None else float(budget.noise_multiplier),
        )

    def _calibrate_noise(self, steps: int) -> float:
        """Return the smallest noise multiplier with which the planned steps fit the budget."""
        if steps > UNLIMITED_ROUNDS // 2:
            raise ConfigError(
                "The privacy budget cannot last until the end of a swarm with unlimited rounds.",
                'State for how many optimizer steps it should last, as in PrivacyBudget("patients", '
                "epsilon=8, steps=50_000).",
            )
        budget, delta = self._epsilon, self._delta
        nothing_left = compute_epsilon(self._step_history(), delta) > BUDGET_EXHAUSTED_AT_SPENT_FRACTION * budget
        noise = None if nothing_left else calibrate_noise(self._step_history(), self._rate, steps, budget, delta)
        if noise is None:
            self._mark_spent()
            return _UNUSED_NOISE
        self._affordable_steps = steps
        return noise

    @contextmanager
    def _open_ledger(self) -> Iterator[None]:
        """Lock the ledger (the file that records privacy spending on this dataset), if there is one, and count the
        entries that other processes have added.
        """
        if self._ledger is None:
            yield
            return
        with self._ledger.open():
            if new_entries := self._ledger.entries[self._entries_counted :]:
                self._affordable_steps, self._lookahead_factor = 0, 1
            for entry in new_entries:
                self._count_entry(entry)
            yield

    def _step_history(self) -> DpSgdStepCounts:
        return frozenset(self._spent.items())

    def _count_entry(self, entry: LedgerEntry) -> None:
        self._spent[entry.noise, entry.rate] += math.ceil(entry.steps)
        self._entries_counted += 1

    def spend(self, steps: int, round_: int = 0) -> int:
        """Charge up to `steps` steps to the budget, and return the number that may be trained.

        The granted steps count from now on, even if they are never trained. Errors of `Ledger.open` and `Ledger.write`
        propagate.
        """
        self._follow_ledger()
        if not self._has_chosen_noise:
            raise ConfigError(
                "The privacy budget does not specify how many training steps it must cover, and no swarm has planned them.",
                "To call `train` yourself, pass PrivacyBudget(…, steps=N), where N is the total number of batches.",
            )
        if self.is_spent:
            return 0
        if self._steps_left_in_share is not None:
            return self._spend_share(min(steps, self._steps_left_in_share), round_)
        with self._open_ledger():
            if steps > self._affordable_steps:
                budget, delta = self._epsilon, self._delta
                self._affordable_steps = max_affordable_steps(
                    self._step_history(), self.noise, self._rate, steps * self._lookahead_factor, budget, delta
                )
                self._lookahead_factor *= 2
            granted = min(steps, self._affordable_steps)
            if granted:
                self._write_entry(granted, round_)
                self._affordable_steps -= granted
        if not granted:
            self._mark_spent()
        return granted

    def _spend_share(self, steps: int, round_: int) -> int:
        """Charge steps to this run's share of the budget. The node checks that the budget covers them."""
        assert self._steps_left_in_share is not None
        if steps:
            with self._open_ledger():
                self._write_entry(steps, round_)
            self._steps_left_in_share -= steps
        else:
            self.is_spent = True
            _log.warning(
                "This training run has used up its allocated privacy budget for the dataset %s. This member stops "
                "training but still takes part in aggregation.",
                self._name,
            )
        return steps

    def record_update(self, round_: int) -> None:
        """Ensure that the privacy ledger (the file that records the budget spent) has an entry for the model update
        that this member is about to submit.

        With one entry per update, an outdated copy of the ledger can be detected. Errors are the same as for `spend`.
        """
        if not self._has_entry:
            with self._open_ledger():
                self._write_entry(0, round_)
        self._has_entry = False

    def _write_entry(self, steps: int, round_: int) -> None:
        entry = LedgerEntry(self.noise, self._rate, steps, *self._addresses, round_)
        if self._ledger is not None:
            self._ledger.write(entry)
        self._count_entry(entry)
        self._has_entry = True

    def _mark_spent(self) -> None:
        self.is_spent = True
        if (
            self._budget.noise_multiplier is not None
            and compute_epsilon(self._step_history(), self._delta) <= BUDGET_EXHAUSTED_AT_SPENT_FRACTION * self._epsilon
        ):
            _log.warning(
                "With noise_multiplier=%g, the remaining privacy budget of %s is too small for another batch. This member "
                "stops training on that data but still takes part in aggregation. Increase `noise_multiplier`, or omit it.",
                self._budget.noise_multiplier,
                self._name,
            )
            return
        _log.warning(
            "The privacy budget of %s is exhausted. This member stops training on that data but still takes "
            "part in aggregation.",
            self._name,
        )

    def bind_to_swarm(self, swarm: str, member: str, submitted_updates: int) -> None:
        """Attribute future entries of the privacy ledger (the file that records the budget spent) to this swarm and
        member.

        Raises:
            ConfigError: The member has submitted more model updates to the swarm than the ledgers record.
        """
        if self._addresses != (swarm, member):  # The first update there needs an entry of its own.
            self._has_entry = False
        self._addresses = swarm, member
        self._follow_ledger()
        recorded = submitted_updates if self._ledger is None else self._ledger.count_updates(*self._addresses)
        if self._ledger is not None and recorded < submitted_updates:
            raise ConfigError(
                f"This member has submitted {submitted_updates} updates to the swarm, but the privacy ledgers "
                f"in {self._ledger.path.parent} record the privacy cost of only {recorded}. The cause is "
                f"outdated ledger files or training without a privacy budget.",
                "Restore the latest ledger files. See docs/guides/training/privacy.md for how to account for "
                "missing updates.",
            )

    def report(self) -> BudgetReport:
        """Return the state of the budget for display. This may take a second, and any thread may call it."""
        spent = compute_epsilon(self._step_history(), self._delta)
        return {"data": self._budget.data, "epsilon": spent, "budget": self._epsilon, "delta": self._delta}
