"""Ready-made learners on light devices, which get the same scaling and the same checks as on a peer."""

import numpy as np
import pandas
import pytest
from sklearn.linear_model import SGDClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from swarmp2p import BlockingSwarmPeer, ConfigError, Gateway, SchemaMismatch, check_in, load_weights
from swarmp2p.adapters.feature_scaler import SwarmScaler
from swarmp2p.adapters.sklearn import SklearnLearner
from tests.device.support import ObservedGateway, Regression, found_gateway

pytestmark = pytest.mark.integration


class DescribedGateway(ObservedGateway):
    def __init__(self, weights):
        super().__init__()
        Gateway.__init__(self, weights)

    def set_weights(self, weights):
        Gateway.set_weights(self, weights)
        self.models.put(None)


def make_table(mean):
    return pandas.DataFrame(np.random.default_rng(mean).normal([mean, 70], [100, 8], (40, 2)), columns=["rpm", "heat"])


def make_learner(table):
    model = make_pipeline(StandardScaler(), SGDClassifier(loss="log_loss", random_state=0))
    return model, SklearnLearner(model, table, (table.heat > 70).astype(int), classes=[0, 1])


def test_devices_share_the_scaling_and_the_columns_of_the_initial_model(tmp_path):
    sample = make_table(1500)
    gateway = DescribedGateway(make_learner(sample)[1].get_weights())
    with found_gateway(tmp_path / "gateway", gateway) as founder:
        gateway.next_model()
        devices = {f"pump-{mean}": make_learner(make_table(mean)) for mean in (1400, 1550, 1700)}
        reordered = make_learner(sample[["heat", "rpm"]])[1]
        with pytest.raises(SchemaMismatch, match="in this order: rpm, heat"):
            check_in(founder.device_ticket("reordered"), home=tmp_path / "reordered", learner=reordered)
        founder.revoke("reordered")
        for name, (_, learner) in devices.items():
            assert check_in(founder.device_ticket(name), home=tmp_path / name, learner=learner).has_uploaded
        gateway.next_model()
        merged = next(founder.models("latest")).weights
        standardized = ((sample - sample.mean()) / sample.std(ddof=0)).to_numpy()
        expected = standardized @ merged["coef_"][0] + merged["intercept_"]
        for name, (model, learner) in devices.items():
            check_in(home=tmp_path / name, learner=learner)
            assert model.decision_function(sample) == pytest.approx(expected)
        downloaded = check_in(founder.reader_ticket("shop"), home=tmp_path / "shop").load_weights()
    model, learner = make_learner(make_table(1900))
    learner.set_weights(downloaded)
    assert model.decision_function(sample) == pytest.approx(expected)
    with pytest.raises(SchemaMismatch, match="in this order: rpm, heat"):
        reordered.set_weights(downloaded)


def test_a_gateway_without_a_description_serves_the_same_file_as_the_founder(tmp_path):
    weights = make_learner(make_table(1500))[1].get_weights()
    first, second = DescribedGateway(weights), DescribedGateway(dict(weights))
    with found_gateway(tmp_path / "first", first, members=2) as founder:
        options = {"home": tmp_path / "second", "learner": second, "listen": "127.0.0.1:0"}
        with BlockingSwarmPeer.join(founder.ticket("second"), **options):
            first.next_model()
            second.next_model()
            assert first._start.id == second._start.id


def test_a_pytorch_model_loads_from_the_home_of_a_gateway_and_of_a_device(tmp_path):
    import torch

    gateway = DescribedGateway({name: torch.tensor(values) for name, values in Regression(0).weights.items()})
    with found_gateway(tmp_path / "gateway", gateway) as founder:
        gateway.next_model()
        for name in ("kiosk", "till", "door"):
            check_in(founder.device_ticket(name), home=tmp_path / name, learner=Regression(0))
        next(founder.models("latest"))
    for home in ("gateway", "kiosk"):
        assert isinstance(load_weights(tmp_path / home)["w"], torch.Tensor)


def test_a_scaler_without_rows_is_refused():
    with pytest.raises(ConfigError, match="has seen no rows"):
        Gateway(SwarmScaler(np.zeros((0, 2))).get_weights())


@pytest.mark.parametrize("attribute", ["shares_statistics", "manages_rounds"])
def test_a_learner_of_sums_is_refused(tmp_path, attribute):
    learner = Regression(0)
    setattr(learner, attribute, True)
    with (
        found_gateway(tmp_path / "gateway", ObservedGateway()) as founder,
        pytest.raises(ConfigError, match="sums and counts"),
    ):
        check_in(founder.device_ticket("kiosk"), home=tmp_path / "kiosk", learner=learner)
