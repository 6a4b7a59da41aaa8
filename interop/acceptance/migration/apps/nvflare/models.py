"""A small network with BatchNorm. Its initial weights are fixed, because NVIDIA FLARE builds its own instance."""

import pytorch_lightning
import torch


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))

    def forward(self, x, y):
        return ((self.layers(x)[:, 0] - y) ** 2).mean()


class LightningNetwork(pytorch_lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = Network()

    def training_step(self, batch):
        return self.network(*batch)

    def validation_step(self, batch):
        self.log("loss", self.network(*batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02, momentum=0.5)
