"""A callback keeps its own settings when its `create` has an unrelated draft."""

import numpy as np
import pytest

from swarmp2p import BlockingSwarmPeer
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft


class Founding(BaseException):
    """Ends the training with the terms that would have been signed."""


def boost(**options):
    from xgboost import DMatrix

    from swarmp2p.adapters.xgboost import swarm_train

    swarm_train(None, {"max_depth": 2}, DMatrix(np.eye(4), np.arange(4)), 7, members=2, **options)


def fit_with_lightning(**options):
    from lightning.pytorch import Trainer
    from lightning.pytorch.demos.boring_classes import BoringModel

    from swarmp2p import SwarmLightningCallback

    callback = SwarmLightningCallback(metric="val_loss", **options)
    Trainer(max_epochs=1, callbacks=[callback], logger=False, enable_checkpointing=False).fit(BoringModel())


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")
@pytest.mark.parametrize(
    ("train", "expected"), [(boost, (1, 7, "accuracy", True)), (fit_with_lightning, (20, 100, "val_loss", False))]
)
def test_a_timeout_changes_nothing_else(train, expected, tmp_path, monkeypatch):
    def create(**options):
        raise Founding(SwarmDraft(options).build(bytes(20)))

    monkeypatch.setattr(BlockingSwarmPeer, "create", create)
    with pytest.raises(Founding) as caught:
        train(home=tmp_path, create={"invite": ["south"], "draft": {"timing": {"merge_timeout": 900}}})
    (terms,) = caught.value.args
    assert (terms.sync_interval, terms.max_rounds, terms.metric.name, terms.metric.maximize) == expected
    assert (terms.initial_members, terms.merge_timeout) == (2, 900)
