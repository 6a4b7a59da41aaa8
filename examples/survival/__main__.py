"""Three hospitals ask whether their made-up patients live longer with a treatment: `python -m examples.survival`."""

from typing import Any

import numpy as np
import pandas as pd

from swarmp2p import simulate
from swarmp2p.adapters.survival import (
    CoxLearner,
    CoxModel,
    KaplanMeierLearner,
    StratifiedCoxLearner,
    read_cox,
    read_kaplan_meier,
)
from swarmp2p.simulation import by_column

HOSPITALS = {"north": (140, 60, 1.0), "south": (90, 68, 1.3), "east": (70, 55, 0.8)}
"""How many patients each has, their mean age, and its hazard beside the others'."""
MONTHS = range(1, 61)
COLUMNS = ["treated", "age", "stage"]
RULE = "weighted_mean;wire=masked;top=1"


def made_up(seed: int = 0) -> Any:
    """A row for each patient. The treatment's true hazard ratio is 0.7."""
    chance, tables = np.random.default_rng(seed), []
    for hospital, (count, mean_age, hazard) in HOSPITALS.items():
        treated, stage = chance.integers(2, size=count), chance.integers(1, 5, count)
        age = chance.normal(mean_age, 9, count).round()
        risk = hazard * 0.7**treated * np.exp(0.03 * (age - 60) + 0.35 * (stage - 2))
        dies, lost = 36 * chance.weibull(1.2, count) / risk ** (1 / 1.2), chance.uniform(12, 60, count)
        followed = {"months": np.ceil(np.minimum(dies, lost)), "died": dies <= lost}
        tables.append(pd.DataFrame({"hospital": hospital, "treated": treated, "age": age, "stage": stage, **followed}))
    return pd.concat(tables, ignore_index=True)


def curves(own: Any) -> KaplanMeierLearner:
    arm = np.where(own.treated, "treated", "control")
    return KaplanMeierLearner(own.months, own.died, arm, groups=["control", "treated"], sites=3, times=MONTHS)


def cox(own: Any) -> CoxLearner:
    return CoxLearner(own[COLUMNS], own.months, own.died, sites=3, times=MONTHS)


def stratified(own: Any) -> StratifiedCoxLearner:
    return StratifiedCoxLearner(own[COLUMNS], own.months, own.died, sites=3)


def line(who: str, model: CoxModel) -> str:
    """What a model says of the treatment."""
    lower, upper = model.interval()
    ratio = f"{model.hazard_ratios[0]:.4f}  {lower[0]:.4f} to {upper[0]:.4f}"
    return f"{who:>17}  {ratio}  p = {model.p_values[0]:.4f}  {model.cases:>3} patients"


def main() -> None:
    patients = made_up()

    def together(make_learner: Any) -> Any:
        sites = by_column("hospital")
        return simulate(make_learner, patients, partition=sites, rule=RULE, evaluate=lambda one: one.finished).final

    found, model, by_site = read_kaplan_meier(together(curves)), read_cox(together(cox)), read_cox(together(stratified))
    print(f"{found}\n\n{model}\n\nhazard ratio of the treatment, with its 95% interval")
    for hospital in HOSPITALS:
        print(line(f"{hospital} alone", cox(patients[patients.hospital == hospital]).alone()))
    print(line("swarm", model))
    print(line("central", cox(patients).alone()))
    print(line("swarm, stratified", by_site))
    found.plot("survival.png", unit="months")
    print("\nfigure: survival.png")


if __name__ == "__main__":
    main()
