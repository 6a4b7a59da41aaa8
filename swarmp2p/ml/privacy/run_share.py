"""The share of a dataset's privacy budget that one run of a study may spend, which the node plans and enforces."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy.budget import BUDGET_EXHAUSTED_AT_SPENT_FRACTION, PrivacyBudget
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry

if TYPE_CHECKING:
    from swarmp2p.ml.privacy.epsilon import DpSgdStepCounts

PRIVACY_SHARE_FILE = "privacy_share.json"
"""The file in a run's home directory that holds its plan and the number of steps that it has spent."""
MAX_NOISE_GROWTH = 2.0
"""The factor by which a run on a nearly spent budget may need more noise than the training before it.

The last run of a long sweep also finds the budget nearly spent, but its share is as large as those of the others.
"""


class PrivacyShareError(ConfigError):
    """An error for a study's run that does not fit into the privacy budget, or that tries to exceed its share."""


@dataclass(frozen=True, slots=True)
class PrivacyDemand:
    """The private training that a script intends in one run.

    Attributes:
        data: The script's name for the dataset.
        epsilon: The budget of the dataset, for all runs together.
        delta: The probability that the privacy loss exceeds epsilon.
        rate: The probability that an example is sampled for a step.
        steps: The number of steps, or None for all batches of all rounds.
        noise: The noise multiplier, or None to choose the smallest that fits.

    Raises:
        ConfigError: If a value is out of range.
    """

    data: str
    epsilon: float
    delta: float
    rate: float
    steps: int | None
    noise: float | None

    def __post_init__(self) -> None:
        PrivacyBudget(self.data, float(self.epsilon), float(self.delta), self.noise, self.steps)
        if not 0 < self.rate <= 1:
            raise ValueError("the sampling rate is not a probability")


@dataclass(frozen=True, slots=True)
class _Plan:
    ledger: str
    epsilon: float
    delta: float
    rate: float
    noise: float
    steps_left: int


@dataclass(frozen=True, slots=True)
class SharedBudget:
    """The runs of a study that divide what is left of a privacy budget equally.

    Attributes:
        runs: The number of runs.
        steps: The number of steps in a run whose script does not set `PrivacyBudget(steps=…)`.
        max_epsilon: The epsilon that the study's settings allow, if they set one.
    """

    runs: int
    steps: int
    max_epsilon: float | None

    def require_fit(self, demand: PrivacyDemand, ledger_name: str = "") -> float:
        """Return the noise multiplier with which all runs fit into a dataset's budget. This blocks and spends nothing.

        Args:
            demand: The training that the script intends in each run.
            ledger_name: The site's name for the dataset. An empty string uses the script's name.

        Raises:
            ConfigError: If the runs do not fit, or the ledger cannot be read.
        """
        ledger = Ledger(str(PrivacyBudget(ledger_name or demand.data).data))
        with ledger.open():
            return self.choose_noise(demand, ledger)

    def steps_per_run(self, demand: PrivacyDemand) -> int:
        """Return the number of steps that each run may train."""
        return math.ceil(demand.steps or self.steps)

    def choose_noise(self, demand: PrivacyDemand, ledger: Ledger) -> float:
        """Return the noise multiplier with which all runs fit into the open `ledger`, or raise `PrivacyShareError`."""
        require_package_extra_installed("privacy", "dp_accounting")
        from swarmp2p.ml.privacy.epsilon import calibrate_noise, compute_epsilon, max_affordable_steps

        budget, delta, rate = demand.epsilon, demand.delta, demand.rate
        if self.max_epsilon is not None and budget > self.max_epsilon:
            raise PrivacyShareError(
                f"The training script uses epsilon={budget:g}, but the study allows at most {self.max_epsilon:g}.",
                "Remove `epsilon` from PrivacyBudget(…) in the script, and propose the study again.",
            )
        history, steps = _count_steps(ledger.entries), self.runs * self.steps_per_run(demand)
        spent, noise = compute_epsilon(history, delta), demand.noise
        if noise is not None:
            if max_affordable_steps(history, noise, rate, steps, budget, delta) == steps:
                return noise
        elif spent < budget and (noise := calibrate_noise(history, rate, steps, budget, delta)) is not None:
            previous = next((entry.noise for entry in reversed(ledger.entries) if entry.steps), noise)
            if spent <= BUDGET_EXHAUSTED_AT_SPENT_FRACTION * budget or noise <= MAX_NOISE_GROWTH * previous:
                return noise
        raise PrivacyShareError(
            f"The privacy budget of the dataset {ledger.path.stem!r} is too small for {self.runs} more "
            f"run{'s' * (self.runs > 1)} of {self.steps_per_run(demand):,} steps: epsilon {spent:.3g} of {budget:g} "
            f"is already spent.",
            "Propose a study with another dataset or a larger epsilon."
            if demand.noise is None
            else "Propose a study with fewer runs, or one whose script omits `noise_multiplier` from PrivacyBudget(…).",
        )


class RunShare:
    """One run's share of a privacy budget. It is stored in the run's `home`, so that a restart keeps the plan."""

    def __init__(self, home: Path, budget: SharedBudget) -> None:
        self._file, self._budget = home / PRIVACY_SHARE_FILE, budget
        state = read_saved_command_state(self._file)
        self._plan = _Plan(**state) if state else None
        self._verified_entries = -1
        """The length of the ledger at which the rest of the share was last known to fit."""

    def plan(self, demand: PrivacyDemand, ledger: Ledger) -> tuple[float, int]:
        """Return the run's noise multiplier and the number of steps that it has left. `ledger` must be open.

        Raises:
            PrivacyShareError: If the remaining runs do not fit into the budget.
        """
        plan = self._plan
        if plan is None:
            noise, steps = self._budget.choose_noise(demand, ledger), self._budget.steps_per_run(demand)
            plan = _Plan(ledger.path.stem, demand.epsilon, demand.delta, demand.rate, noise, steps)
            self._save(plan)
            self._verified_entries = len(ledger.entries)
        return plan.noise, plan.steps_left

    def charge(self, entry: LedgerEntry, ledger: Ledger) -> None:
        """Write `entry` to the open `ledger`, and deduct its steps from the share.

        Raises:
            PrivacyShareError: If the entry exceeds the share, or other training has spent the budget in the meantime.
        """
        plan = self._plan
        if (
            plan is None
            or plan.ledger != ledger.path.stem
            or entry.steps > plan.steps_left
            or (entry.steps and (entry.noise < plan.noise or entry.rate > plan.rate))
        ):
            raise PrivacyShareError(
                "The training script tried to spend more than this run's share of the privacy budget.",
                "Check that the dataset has not changed during the run, and that the script trains only one model.",
            )
        if entry.steps:
            if len(ledger.entries) != self._verified_entries:
                _require_rest_fits(plan, ledger)
                self._verified_entries = len(ledger.entries)
            # Deduct first. A crash in between then wastes steps instead of granting them twice.
            self._save(replace(plan, steps_left=plan.steps_left - entry.steps))
        ledger.write(entry)
        self._verified_entries += self._verified_entries == len(ledger.entries) - 1

    def _save(self, plan: _Plan) -> None:
        save_command_state(self._file, asdict(plan))
        self._plan = plan


def spent_epsilon(ledger: Ledger, delta: float) -> float:
    """Return the epsilon of all training in a ledger that is not open. This call blocks."""
    with ledger.open():
        entries = [*ledger.entries]
    return epsilon_of(entries, delta)


def epsilon_of(entries: Sequence[LedgerEntry], delta: float) -> float:
    """Return the epsilon of the training that `entries` record. This call blocks."""
    history = _count_steps(entries)
    if not history:
        return 0.0
    require_package_extra_installed("privacy", "dp_accounting")
    from swarmp2p.ml.privacy.epsilon import compute_epsilon

    return compute_epsilon(history, delta)


def _require_rest_fits(plan: _Plan, ledger: Ledger) -> None:
    from swarmp2p.ml.privacy.epsilon import max_affordable_steps

    history, steps = _count_steps(ledger.entries), plan.steps_left
    if max_affordable_steps(history, plan.noise, plan.rate, steps, plan.epsilon, plan.delta) < steps:
        raise PrivacyShareError(
            f"The privacy budget of the dataset {plan.ledger!r} is too small for the remaining {steps:,} steps "
            f"of this run. Other training has spent part of that budget in the meantime.",
            "Propose a study with another dataset or a larger epsilon.",
        )


def _count_steps(entries: Sequence[LedgerEntry]) -> "DpSgdStepCounts":
    counts: Counter[tuple[float, float]] = Counter()
    for entry in entries:
        counts[entry.noise, entry.rate] += math.ceil(entry.steps)
    return frozenset(counts.items())
