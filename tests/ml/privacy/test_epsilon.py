"""Privacy accounting: epsilon, noise calibration and affordable steps."""

from pathlib import Path

import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, SelfComposedDpEvent
from dp_accounting.rdp import RdpAccountant

from swarmp2p import ConfigError, PrivacyBudget
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.ml.privacy.accountant import PrivacyAccountant
from swarmp2p.ml.privacy.epsilon import MIN_NOISE_MULTIPLIER, calibrate_noise, compute_epsilon, max_affordable_steps

NOTHING: frozenset[tuple[tuple[float, float], int]] = frozenset()


def test_epsilon_is_slightly_below_the_rdp_bound() -> None:
    """The example of TensorFlow Privacy: MNIST, 60 epochs in batches of 256."""
    noise, rate, steps, delta = 1.1, 256 / 60_000, 14_062, 1e-5
    known = RdpAccountant().compose(
        SelfComposedDpEvent(PoissonSampledDpEvent(rate, GaussianDpEvent(noise)), steps)
    )  # fmt: skip
    found = compute_epsilon(frozenset({((noise, rate), steps)}), delta)
    assert 0.85 * known.get_epsilon(delta) < found < known.get_epsilon(delta)


@pytest.mark.integration
@pytest.mark.usefixtures("coarse_accounting")
def test_calibrated_noise_covers_the_planned_steps() -> None:
    noise = calibrate_noise(NOTHING, 0.1, 100, 3.0, 1e-3)
    assert noise is not None
    assert 100 <= max_affordable_steps(NOTHING, noise, 0.1, 200, 3.0, 1e-3) < 103
    half = frozenset({((noise, 0.1), 50)})
    assert calibrate_noise(half, 0.1, 50, 3.0, 1e-3) == pytest.approx(noise, rel=0.01)
    assert calibrate_noise(half, 0.1, 50, 1.0, 1e-3) is None, "more is spent"
    assert calibrate_noise(NOTHING, 0.1, 1, 1000.0, 1e-3) == MIN_NOISE_MULTIPLIER


@pytest.mark.integration
@pytest.mark.usefixtures("coarse_accounting")
def test_no_step_is_granted_from_a_nearly_exhausted_budget() -> None:
    budget = PrivacyBudget(None, 3.0, steps=20)
    mine = PrivacyAccountant(budget, examples=100, rate=0.1, steps=0)
    assert mine.spend(20) == 20
    assert mine.spend(1) == 0


@pytest.mark.parametrize("noise", [0.2, 0.01, 1e-9, 1e-200])
def test_insufficient_noise_is_distinguished_from_an_exhausted_budget(
    noise: float, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This needs a shortcut, because the accountant would take minutes for so little noise."""
    mine = PrivacyAccountant(
        PrivacyBudget("ward-3", 8.0, noise_multiplier=noise, folder=tmp_path), examples=200, rate=0.1, steps=10
    )
    assert mine.spend(5) == 0
    expected = f"With noise_multiplier={noise:g}, the remaining privacy budget of ward-3 is too small for another batch"
    assert expected in caplog.text
    assert "is exhausted" not in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("rate", [0.01, 0.5, 1.0])
@pytest.mark.usefixtures("coarse_accounting")
def test_low_noise_shortcut_does_not_reject_an_affordable_step(rate: float) -> None:
    for noise in (0.3, 0.4, 0.6):
        one = compute_epsilon(frozenset({((noise, rate), 1)}), 1e-4)
        assert max_affordable_steps(NOTHING, noise, rate, 1, one, 1e-4) == 1


def test_delta_too_large_for_the_dataset_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    PrivacyAccountant(PrivacyBudget(None, 8.0, noise_multiplier=1.0, delta=0.004), examples=200, rate=0.1, steps=10)
    assert not caplog.text
    PrivacyAccountant(PrivacyBudget(None, 8.0, noise_multiplier=1.0, delta=0.005), examples=200, rate=0.1, steps=10)
    assert (
        "delta=0.005 is too large for the dataset: with this delta, the privacy guarantee would allow one of "
        "the 200 examples to be disclosed" in caplog.text
    )


@pytest.mark.integration
@pytest.mark.usefixtures("coarse_accounting")
def test_fractional_planned_steps_are_accepted() -> None:
    budget = PrivacyBudget(None, 3.0, steps=39 / 2)  # type: ignore[arg-type]
    assert PrivacyAccountant(budget, examples=100, rate=0.1, steps=0).spend(20) == 20


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"data": "../ward"}, r"data='\.\./ward'\. Use only letters"),
        ({"data": 3}, r"data=3\. Use only letters"),
        ({"epsilon": "8"}, r"`epsilon` in the privacy budget: '8'\. Pass a positive number"),
        ({"delta": "1e-5"}, r"`delta` in the privacy budget: '1e-5'\. Pass a positive probability"),
        ({"max_grad_norm": [1, 2]}, r"`max_grad_norm` in the privacy budget: \[1, 2\]\. Pass a positive number"),
        ({"epsilon": 0}, r"`epsilon` in the privacy budget: 0\. Pass a positive number"),
        ({"noise_multiplier": float("nan")}, "`noise_multiplier` in the privacy budget: nan"),
        (
            {"delta": 1},
            r"`delta` in the privacy budget: 1\. Pass a positive probability that is much smaller than 1 / "
            r"\(number of examples\)",
        ),
    ],
)
def test_invalid_budget_arguments_are_rejected(arguments: dict[str, object], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        PrivacyBudget(**({"data": "ward-3", "epsilon": 8} | arguments))  # type: ignore[arg-type]


@pytest.mark.integration
def test_a_budget_in_an_unlimited_swarm_states_its_steps_and_runs_out(tmp_path):
    with pytest.raises(ConfigError, match="unlimited rounds"):
        PrivacyAccountant(
            PrivacyBudget("ward", 2.0, folder=tmp_path), examples=200, rate=0.1, steps=UNLIMITED_ROUNDS - 7
        )
    budget = PrivacyBudget("ward", 2.0, steps=20, folder=tmp_path)
    accountant = PrivacyAccountant(budget, examples=200, rate=0.1, steps=UNLIMITED_ROUNDS)
    assert 20 <= accountant.spend(1000) < 25
    assert accountant.spend(1) == 0
