"""Three sites with synthetic patients, and a comparison with statsmodels on their pooled data."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from statsmodels.duration.hazard_regression import PHReg

from examples.survival.__main__ import COLUMNS, HOSPITALS, make_patients
from swarmp2p import simulate
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.simulation import by_column
from swarmp2p.statistics.survival import CoxModel

PATIENTS = make_patients()
SITES = {name: PATIENTS[PATIENTS.hospital == name] for name in HOSPITALS}


def together(make_learner: Any, patients: Any = PATIENTS, **settings: Any) -> Any:
    """Simulate one member per hospital, and return the final model."""
    return simulate(make_learner, patients, partition=by_column("hospital"), **settings).final


def begun(learners: Sequence[Any]) -> Sequence[Any]:
    """Load the initial model into all learners, and return them."""
    first = learners[0].get_weights()
    for learner in learners:
        learner.set_weights(first)
    return learners


def one_round(learners: Sequence[Any], included: Sequence[Any] = (), weights: Sequence[int] = ()) -> dict[str, Any]:
    """Load the weighted mean of the `included` learners' updates (by default all) into every learner."""
    updates = [learner.get_weights() for learner in included or learners]
    merged = {name: np.empty_like(tensor) for name, tensor in updates[0].items()}
    for name, out in merged.items():
        MEAN_KERNELS_BY_DTYPE["I64"][1](
            [each[name].ravel() for each in updates], weights or [1] * len(updates), out.reshape(-1)
        )
    for learner in learners:
        learner.set_weights(merged)
    return merged


def to_the_end(learners: Sequence[Any]) -> int:
    """Run rounds until all learners have finished, and return the number of rounds."""
    for rounds in range(100):
        if all(learner.finished for learner in learners):
            return rounds
        one_round(learners)
    raise AssertionError("they do not finish")


def require_central(model: CoxModel, patients: Any = PATIENTS, columns: Sequence[str] = COLUMNS) -> Any:
    """Assert that the model matches the pooled statsmodels fit, and return that fit."""
    x, strata = patients[[*columns]].to_numpy(float), patients.hospital.to_numpy(str) if model.stratified else None
    oracle = PHReg(patients.months.to_numpy(), x, patients.died.to_numpy(int), ties=model.ties, strata=strata)
    fit = oracle.fit()
    assert (model.cases, model.events) == (len(patients), patients.died.sum())
    for ours, theirs in (
        (model.coefficients, fit.params),
        (model.standard_errors, fit.bse),
        (model.log_likelihood, fit.llf),
        (model.hazard_ratios, np.exp(fit.params)),
        (np.transpose(model.interval(0.9)), np.exp(fit.conf_int(0.1))),
    ):
        np.testing.assert_allclose(ours, theirs, rtol=2e-6)
    np.testing.assert_allclose(model.p_values, fit.pvalues, rtol=1e-4)
    return fit
