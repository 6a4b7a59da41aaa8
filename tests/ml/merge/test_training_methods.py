"""Parsing of training method strings."""

import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.training_methods import parse_training_method


@pytest.mark.parametrize(
    ("text", "in_full"),
    [
        ("fedavg", "fedavg"),
        ("fedprox", "fedprox;mu=0.1"),
        (" FedProx; mu = 1e-2;", "fedprox;mu=0.01"),
        ("ditto;lambda=0", "ditto;lambda=0.0"),
    ],
)
def test_method_is_normalized_and_completed_with_defaults(text: str, in_full: str) -> None:
    assert str(parse_training_method(text)) == in_full
    assert parse_training_method(in_full) == parse_training_method(text)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (None, "must be a string"),
        ("", "Unknown training method"),
        ("fednova", "Available methods: fedavg, auto, fedprox, scaffold, ditto, fedbn"),
        ("ditto;mu=1", "Valid parameters: lambda"),
        ("scaffold;mu=1", "This method takes none"),
        ("fedprox;mu=1;mu=2", "more than once"),
        *(
            (f"fedprox;mu{value}", "Set `mu` to a non-negative number")
            for value in ("", "=", "=x", "=-1", "=nan", "=inf")
        ),
    ],
)
def test_invalid_method_is_rejected_with_the_cause(text: object, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        parse_training_method(text)
