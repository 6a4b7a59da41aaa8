"""A light device whose classes differ from those of the gateway's model does not train."""

import numpy as np
import pytest

from swarmp2p import FounderHome, Gateway, SchemaMismatch, check_in
from swarmp2p.adapters.numpy import NumpyLearner
from tests.device.support import found_gateway

pytestmark = pytest.mark.integration


def make_learner(*classes, columns=None):
    def step(weights):
        weights["w"] += 1

    return NumpyLearner({"w": np.zeros(2, np.float32)}, step, weight=20, classes=classes, columns=columns)


def bare_gateway():
    return Gateway({"w": np.zeros(2, np.float32)})


@pytest.mark.parametrize("is_described", [True, False])
def test_a_device_with_classes_in_another_order_is_refused(tmp_path, is_described):
    gateway = Gateway(make_learner("ill", "well").get_weights()) if is_described else bare_gateway()
    with found_gateway(tmp_path / "gateway", gateway) as founder:
        north, east, south = map(founder.device_ticket, ("north", "east", "south"))
        assert check_in(north, home=tmp_path / "north", learner=make_learner("ill", "well")).has_uploaded
        assert check_in(east, home=tmp_path / "east", learner=make_learner("Ill", "Well")).has_uploaded
        with pytest.raises(SchemaMismatch, match="'well' instead of 'ill'"):
            check_in(south, home=tmp_path / "south", learner=make_learner("well", "ill"))


def test_the_first_device_sets_the_order_until_it_is_revoked(tmp_path):
    with found_gateway(tmp_path / "gateway", bare_gateway()) as founder:
        north, south = map(founder.device_ticket, ("north", "south"))
        check_in(south, home=tmp_path / "south", learner=make_learner("well", "ill"))
        with pytest.raises(SchemaMismatch, match="If that device is the wrong one, revoke it"):
            check_in(north, home=tmp_path / "north", learner=make_learner("ill", "well"))
        FounderHome(tmp_path / "gateway").revoke("south")
        assert check_in(home=tmp_path / "north", learner=make_learner("ill", "well")).has_uploaded


def test_more_columns_than_fit_into_a_request_are_compared_too(tmp_path):
    genes = [f"gene é {number}" for number in range(40_000)]
    with found_gateway(tmp_path / "gateway", bare_gateway()) as founder:
        for name in ("north", "east"):
            learner = make_learner("ill", "well", columns=genes)
            assert check_in(founder.device_ticket(name), home=tmp_path / name, learner=learner).has_uploaded
        learner = make_learner("ill", "well", columns=genes[::-1])
        with pytest.raises(SchemaMismatch, match="The local columns differ"):
            check_in(founder.device_ticket("south"), home=tmp_path / "south", learner=learner)
