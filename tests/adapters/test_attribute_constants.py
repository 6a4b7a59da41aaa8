"""Arrays in plain attributes: those that shape predictions must be the same at all sites, and the others may differ."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from swarmp2p import SchemaMismatch
from swarmp2p.adapters.torch_weights import TorchModel


class Site(nn.Module):
    def __init__(self, own):
        super().__init__()
        self.head, self.ce, self.own = nn.Linear(3, 3), nn.CrossEntropyLoss(), own

    def forward(self, x):
        return self.head(x)


class NormalizesInForward(Site):
    def forward(self, x):
        return self.head(x - torch.as_tensor(self.own).view(1, -1))


class NormalizesBeforeItsLoss(Site):
    def forward(self, x, y):
        loss = functional.cross_entropy(self.head(x / self.own), y)
        return {"loss": loss}


class NormalizesInItsStep(Site):
    def _prepare(self, x):
        mean = self.own.to(x.device)
        return x - mean

    def training_step(self, batch):
        x, y = batch
        x = self._prepare(x)
        return functional.cross_entropy(self(x), y)


class NormalizesForPredictions(Site):
    def forward(self, x):
        if self.training:
            return self.head(x)
        return self.head(x) * self.own


class ScalesItsPredictions(Site):
    def predict(self, x):
        return self(x) * self.own


class PreprocessesForItsLoop(Site):
    def preprocess(self, x):
        x -= self.own
        return x


class WeighsItsLoss(Site):
    def forward(self, x, y):
        logits, alpha = self.head(x), self.own.to(x.device)
        return logits, functional.cross_entropy(logits, y, alpha)


class WeighsItsLossByHand(Site):
    def _focal(self, logits, y):
        return -(self.own * y * logits.log_softmax(1)).mean()

    def forward(self, x, y):
        logits = self.head(x)
        loss = self._focal(logits, y)
        return logits, loss


class AdjustsItsTrainingLogits(Site):
    def forward(self, x):
        logits = self.head(x)
        if self.training:
            logits = logits + self.own.log()
        return logits


class AdjustsLogitsInItsStep(Site):
    def training_step(self, batch):
        x, y = batch
        adjusted = self(x) + self.own.log()
        return self.ce(adjusted, y)


class HoldsItsData(Site):
    def training_step(self, rows):
        return self(self.own[rows] / 255).square().mean()

    def validation_step(self, x):
        self.log("error", (self(x) - self.own).abs().mean())


class KeepsItsState(Site):
    def predict(self, x):
        self.own = self(x) + self.own
        return self.own


def join(kind, founder, member, share=None):
    TorchModel(kind(member), share).set_weights(TorchModel(kind(founder), share).get_weights())


@pytest.mark.parametrize("size", [1, 3, 9])
@pytest.mark.parametrize(
    "kind",
    [
        NormalizesInForward,
        NormalizesBeforeItsLoss,
        NormalizesInItsStep,
        NormalizesForPredictions,
        ScalesItsPredictions,
        PreprocessesForItsLoop,
    ],
)
def test_an_array_that_shapes_predictions_is_compared(kind, size):
    values = torch.linspace(0.4, 0.5, size)
    with pytest.raises(SchemaMismatch, match="constant tensor own"):
        join(kind, values, values + 0.1)
    join(kind, values, values.clone())
    join(kind, values, values + 0.1, "!own")


def test_a_list_of_floats_counts_as_an_array():
    with pytest.raises(SchemaMismatch, match="constant tensor own"):
        join(NormalizesInForward, [0.48, 0.45, 0.4], (0.6, 0.5, 0.4))


@pytest.mark.parametrize("size", [3, 9])
@pytest.mark.parametrize(
    "kind",
    [
        Site,
        WeighsItsLoss,
        WeighsItsLossByHand,
        AdjustsItsTrainingLogits,
        AdjustsLogitsInItsStep,
        HoldsItsData,
        KeepsItsState,
    ],
)
def test_an_array_that_serves_only_its_site_may_differ(kind, size):
    values = torch.linspace(0.4, 0.5, size)
    join(kind, values, values + 0.1)


def test_class_weights_may_have_the_name_of_another_layers_parameter():
    models = [Site(None), Site(None)]
    models[0].weight, models[1].weight = torch.tensor([1.0, 9]), torch.tensor([1.0, 4])
    TorchModel(models[1]).set_weights(TorchModel(models[0]).get_weights())
