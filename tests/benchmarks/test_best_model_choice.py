"""The benchmark of the best model divides its rows as it says, and counts the runs that are behind."""

import numpy as np
import pytest

from benchmarks.learning import best_model

pytestmark = pytest.mark.integration


def test_a_referral_center_has_nearly_all_cases():
    labels = (np.arange(4000) % 4 == 0).astype(int)
    parts = best_model.split_with_referrals(labels, 4, 10.0, np.random.default_rng(0))
    assert len(parts) == 4
    assert sorted(np.concatenate(parts)) == [*range(len(labels))]
    assert labels[parts[0]].sum() > 0.9 * labels.sum()


@pytest.mark.parametrize(("choice", "allowed"), [("Shared scores", 2), ("Masked sum", 2)])
def test_an_aim_is_missed_by_one_run_too_many(choice, allowed):
    at_the_limit = dict.fromkeys(best_model.SETTINGS_BY_CHOICE, 2.0)
    good = {"accuracy": at_the_limit, "loss": at_the_limit}
    behind = good | {"loss": at_the_limit | {choice: 2.1}}
    assert best_model.check_aims([behind] * allowed + [good] * (100 - allowed))
    assert not best_model.check_aims([behind] * (allowed + 1) + [good] * (99 - allowed))


def test_pooled_validation_avoids_an_overfitted_latest_model():
    gaps = best_model.measure(best_model.Run("Digits, skewed, noisy labels", 2, "fedavg", 0))
    assert gaps["loss"][best_model.LATEST] > best_model.MAX_POINTS_BEHIND
