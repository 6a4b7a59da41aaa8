"""Private predictions match plaintext ones. tests/adapters/test_private_predictions.py covers the frameworks."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p.apps.private_inference.secret_sharing import MAX_INPUT_MAGNITUDE
from swarmp2p.core.errors import NoAnswer
from tests.apps.private_inference.party import forward, markov, model_of, network, open_party, values_of

pytestmark = pytest.mark.integration

CLOSE = {"atol": 1e-6, "rtol": 1e-12}


@pytest.mark.parametrize("f", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_network_outputs_are_accurate_over_the_whole_input_range(tmp_path: Path, f: int) -> None:
    tensors = network(3, 6, 5, 2)
    worst = MAX_INPUT_MAGNITUDE * np.sign(tensors["0.weight"])  # for each hidden unit
    records = np.vstack([np.random.default_rng(1).normal(size=(3, 3)), np.zeros(3), np.full(3, 1e-20), worst, -worst])
    async with open_party(tmp_path, model_of(tmp_path, tensors, "values", activation="relu"), f) as party:
        answer = await party.ask(records)
    np.testing.assert_allclose(answer.values, values_of(tensors, records), **CLOSE)
    assert (answer.probabilities, answer.log_likelihood, len(answer.members)) == (None, None, 2 * f + 1)


@pytest.mark.long
async def test_wide_network_outputs_are_accurate_when_records_are_batched(tmp_path: Path) -> None:
    tensors, records = network(2, 700, 1), np.random.default_rng(1).normal(size=(3, 2))
    async with open_party(tmp_path, model_of(tmp_path, tensors, "values", activation="relu")) as party:
        np.testing.assert_allclose((await party.ask(records)).values, values_of(tensors, records), **CLOSE)


@pytest.mark.parametrize(
    ("f", "lengths"),
    [(1, [1, 11]), pytest.param(1, [1024], marks=pytest.mark.long), pytest.param(2, [7], marks=pytest.mark.long)],
)
async def test_hmm_likelihoods_and_states_match_the_forward_algorithm(
    tmp_path: Path, f: int, lengths: list[int]
) -> None:
    tensors = markov(3, 4)
    tensors["emission"][:, 0] += tensors["emission"][:, 3]
    tensors["emission"][:, 3] = [1e-12, 2e-12, 3e-12]  # A few such steps would underflow without rescaling.
    sequences = [np.random.default_rng(0).integers(4, size=length).tolist() for length in lengths]
    sequences[-1][:6] = [3] * 6
    async with open_party(tmp_path, model_of(tmp_path, tensors, "likelihood+state"), f) as party:
        answer = await party.ask(sequences)
    likelihoods, states = zip(*(forward(tensors, sequence) for sequence in sequences), strict=True)
    np.testing.assert_allclose(answer.log_likelihood, likelihoods, **CLOSE)
    np.testing.assert_allclose(answer.probabilities, states, **CLOSE)


ONE_WAY = {
    "start": np.array([1.0, 0.0]),
    "transition": np.array([[0.5, 0.5], [0.0, 1.0]]),
    "emission": np.array([[1e-20, 0.5, 0.5], [1.0, 0.0, 0.0]]),
}
"""Symbol 0 indicates the second state, which is absorbing. Only the first state emits the other symbols."""


@pytest.mark.long
@pytest.mark.parametrize("output", ["likelihood", "state"])
async def test_answer_contains_only_the_configured_output(tmp_path: Path, output: str) -> None:
    async with open_party(tmp_path, model_of(tmp_path, ONE_WAY, output)) as party:
        answer = await party.ask([1, 0, 2])
    likelihood, state = forward(ONE_WAY, [1, 0, 2])
    if output == "state":
        assert answer.log_likelihood is None
        np.testing.assert_allclose(answer.probabilities, [state], **CLOSE)
    else:
        assert answer.probabilities is None
        np.testing.assert_allclose(answer.log_likelihood, [likelihood], **CLOSE)


async def test_likelihood_that_underflows_is_rejected(tmp_path: Path) -> None:
    """After four 0s the first state is 1e-80 times as likely as the second, but only it can emit the last symbol."""
    async with open_party(tmp_path, model_of(tmp_path, ONE_WAY, "likelihood")) as party:
        with pytest.raises(
            NoAnswer, match="Sequence 2 has zero probability under this model, or a probability too small"
        ):
            await party.ask([[1, 0, 2], [1, 0, 0, 0, 0, 0, 0, 0, 2]])
