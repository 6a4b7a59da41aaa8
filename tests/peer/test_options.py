"""Validation of `PeerOptions`."""

from typing import Any

import numpy as np
import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.options import PeerOptions


class Learner:
    """A stub whose methods are never called."""

    train = evaluate = get_weights = set_weights = print


def test_knobs_must_not_be_a_dict() -> None:
    with pytest.raises(
        ConfigError, match=r"`settings` must be a PeerSettings object, not dict\. Pass PeerSettings\(…\)"
    ):
        PeerOptions(learner=Learner(), weight=1, settings={"overlap": True})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"home": None}, r"`home`: None\. Pass the path of the peer's home directory"),
        ({"on_step": 3}, r"`on_step`: 3\. Pass a function"),
        ({"max_ipfs_peers": "3"}, r"`max_ipfs_peers`: '3'\. Pass the number"),
        ({"listen": 4001}, r'`listen`: 4001\. Pass a list of network addresses, such as \["0'),
        ({"announce": [4001]}, r"`announce`: \[4001\]\. Pass a list of network addresses"),
    ],
)
def test_option_of_the_wrong_type_is_rejected(wrong: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        PeerOptions(learner=Learner(), weight=1, **wrong)


@pytest.mark.parametrize("method", ["train", "evaluate", "get_weights", "set_weights"])
def test_async_learner_methods_are_rejected(method: str) -> None:
    async def never(*_: Any) -> None:
        raise AssertionError

    learner = Learner()
    setattr(learner, method, never)
    with pytest.raises(
        ConfigError, match=rf"learner has an async `{method}` method, which is not supported\. Define it with `def`"
    ):
        PeerOptions(learner=learner, weight=1)


@pytest.mark.parametrize("ten", [10, 10.0, np.int64(10), np.uint8(10), np.float32(10), np.array(10)])
def test_whole_numbers_of_any_numeric_type_become_int(ten: Any) -> None:
    options = PeerOptions(learner=Learner(), weight=ten, sync_interval=ten)
    assert [(type(number), number) for number in (options.weight, options.sync_interval)] == [(int, 10)] * 2


@pytest.mark.parametrize("wrong", [0, -1, 2.5, "ten", float("nan"), float("inf"), None, np.zeros(2), [10]])
def test_weight_and_sync_interval_must_be_positive_integers(wrong: Any) -> None:
    with pytest.raises(ConfigError, match=r"Invalid value for `weight`: .*the number of local samples"):
        PeerOptions(learner=Learner(), weight=wrong)
    if wrong is not None:
        with pytest.raises(ConfigError, match=r"Invalid value for `sync_interval`: .*the number of local batches"):
            PeerOptions(learner=Learner(), weight=1, sync_interval=wrong)
