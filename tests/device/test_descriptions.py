"""A light device whose classes differ from those of the gateway's model does not train."""

import numpy as np
import pytest

from swarmp2p import Gateway, SchemaMismatch, check_in
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.device import checking_in
from tests.device.support import found_gateway

pytestmark = pytest.mark.integration


def make_learner(*classes):
    def step(weights):
        weights["w"] += 1

    return NumpyLearner({"w": np.zeros(2, np.float32)}, step, weight=20, classes=classes)


def test_a_device_with_classes_in_another_order_is_refused(tmp_path, caplog):
    checking_in._warn_of_unknown_names.cache_clear()
    with found_gateway(tmp_path / "gateway", Gateway(make_learner("ill", "well").get_weights())) as founder:
        north, south = map(founder.device_ticket, ("north", "south"))
        assert check_in(north, home=tmp_path / "north", learner=make_learner("Ill", "Well")).has_uploaded
        with pytest.raises(SchemaMismatch, match="'well' instead of 'ill'"):
            check_in(south, home=tmp_path / "south", learner=make_learner("well", "ill"))
    assert "does not record" not in caplog.text


def test_a_device_warns_if_the_gateway_knows_no_classes(tmp_path, caplog):
    checking_in._warn_of_unknown_names.cache_clear()
    with found_gateway(tmp_path / "gateway", Gateway({"w": np.zeros(2, np.float32)})) as founder:
        check_in(founder.device_ticket("north"), home=tmp_path / "north", learner=make_learner("ill", "well"))
    assert "does not record its classes" in caplog.text
