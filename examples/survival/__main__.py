"""A survival analysis of a treatment on synthetic patients at three hospitals: `python -m examples.survival`."""

from typing import Any

import numpy as np
import pandas as pd

from swarmp2p import simulate
from swarmp2p.simulation import by_column
from swarmp2p.statistics.survival import (
    CoxLearner,
    CoxModel,
    KaplanMeierLearner,
    StratifiedCoxLearner,
    read_cox,
    read_kaplan_meier,
)

HOSPITALS = {"north": (140, 60, 1.0), "south": (90, 68, 1.3), "east": (70, 55, 0.8)}
"""The number of patients, the mean age and the relative hazard of each hospital."""
MONTHS = range(1, 61)
COLUMNS = ["treated", "age", "stage"]
RULE = "weighted_mean;codec=masked;top=1"


def make_patients(seed: int = 0) -> Any:
    """Generate a table with one row per synthetic patient. The treatment's true hazard ratio is 0.7."""
    rng, tables = np.random.default_rng(seed), []
    for hospital, (count, mean_age, hazard) in HOSPITALS.items():
        treated, stage = rng.integers(2, size=count), rng.integers(1, 5, count)
        age = rng.normal(mean_age, 9, count).round()
        risk = hazard * 0.7**treated * np.exp(0.03 * (age - 60) + 0.35 * (stage - 2))
        death_time, censoring_time = 36 * rng.weibull(1.2, count) / risk ** (1 / 1.2), rng.uniform(12, 60, count)
        outcomes = {"months": np.ceil(np.minimum(death_time, censoring_time)), "died": death_time <= censoring_time}
        tables.append(pd.DataFrame({"hospital": hospital, "treated": treated, "age": age, "stage": stage, **outcomes}))
    return pd.concat(tables, ignore_index=True)


def make_kaplan_meier_learner(patients: Any) -> KaplanMeierLearner:
    """Create a learner for the Kaplan-Meier curves of the control and the treated arm."""
    arm = np.where(patients.treated, "treated", "control")
    return KaplanMeierLearner(patients.months, patients.died, arm, groups=["control", "treated"], sites=3, times=MONTHS)


def make_cox_learner(patients: Any) -> CoxLearner:
    """Create a learner for a Cox model with one baseline hazard for all hospitals."""
    return CoxLearner(patients[COLUMNS], patients.months, patients.died, sites=3, times=MONTHS)


def make_stratified_learner(patients: Any) -> StratifiedCoxLearner:
    """Create a learner for a Cox model with a separate baseline hazard for each hospital."""
    return StratifiedCoxLearner(patients[COLUMNS], patients.months, patients.died, sites=3)


def format_treatment_effect(label: str, model: CoxModel) -> str:
    """Format a model's hazard ratio for the treatment, with its confidence interval and p-value, as one table row."""
    lower, upper = model.interval()
    ratio = f"{model.hazard_ratios[0]:.4f}  {lower[0]:.4f} to {upper[0]:.4f}"
    return f"{label:>17}  {ratio}  p = {model.p_values[0]:.4f}  {model.cases:>3} patients"


def main() -> None:
    """Run the three analyses in simulated swarms, and compare the Cox models with local and pooled fits."""
    patients = make_patients()

    def run_swarm(make_learner: Any) -> Any:
        sites = by_column("hospital")
        return simulate(
            make_learner, patients, partition=sites, rule=RULE, evaluate=lambda learner: learner.finished
        ).final

    survival_curves, model, by_site = (
        read_kaplan_meier(run_swarm(make_kaplan_meier_learner)),
        read_cox(run_swarm(make_cox_learner)),
        read_cox(run_swarm(make_stratified_learner)),
    )
    print(f"{survival_curves}\n\n{model}\n\nhazard ratio of the treatment, with its 95% confidence interval")
    for hospital in HOSPITALS:
        print(
            format_treatment_effect(
                f"{hospital} alone", make_cox_learner(patients[patients.hospital == hospital]).alone()
            )
        )
    print(format_treatment_effect("swarm", model))
    print(format_treatment_effect("central", make_cox_learner(patients).alone()))
    print(format_treatment_effect("swarm, stratified", by_site))
    survival_curves.plot("survival.png", unit="months")
    print("\nfigure: survival.png")


if __name__ == "__main__":
    main()
