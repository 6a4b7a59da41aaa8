"""The program of a site: a `TorchLearner` for the task, which also counts how often the site's data is used."""

import numpy as np
import torch
from torch.utils.data import DataLoader

from swarmp2p import PrivacyBudget, TorchLearner
from tests.combinations import task
from tests.combinations.reference import epsilon_after


def to_tensor(values):
    return torch.tensor(values, dtype=torch.float32)


def budget_of(site):
    """Return the site's epsilon. Half a step is left for the accountant's rounding."""
    return epsilon_after(site.affordable_steps + 0.5)


class SiteLearner(TorchLearner):
    """With `has_bad_data`, the site's targets are far off. All its rows are equal, so a batch is a column of ones."""

    def __init__(self, case, site, ledgers):
        self.site = site
        self.steps = 0
        self.has_bad_data = False
        self._has_flat_score = case.scores == "flat"
        self._validation_target = to_tensor(np.mean([each.target for each in task.list_sites(case)], axis=0))
        self._layer = torch.nn.Linear(1, len(self._validation_target), bias=False)
        self._layer.weight.data = to_tensor(task.INITIAL_WEIGHTS)[:, None]
        model = torch.nn.ModuleDict({"shared": self._layer})
        if case.method == "fedbn":
            model["local"] = torch.nn.BatchNorm1d(len(self._validation_target))
        self.optimizer = torch.optim.SGD(model.parameters(), task.LEARNING_RATE, task.MOMENTUM)
        budget = None
        if case.is_private:
            budget = PrivacyBudget(
                site.name,
                budget_of(site),
                task.DELTA,
                task.NOISE_MULTIPLIER,
                max_grad_norm=site.max_grad_norm,
                folder=ledgers,
            )
        loader = DataLoader(range(site.rows), site.rows, collate_fn=lambda rows: torch.ones(len(rows), 1))
        super().__init__(
            model, loader, self.step, evaluate=self.loss, optimizer=self.optimizer, method=case.method, privacy=budget
        )

    def step(self, batch):
        self.optimizer.zero_grad()
        errors = self._layer(batch) - to_tensor(self.site.target) * (-300 if self.has_bad_data else 1)
        if "local" in self.model:
            self.model["local"](errors.detach())
        (errors.square().sum(1).mean() / 2).backward()
        before = self._layer.weight.detach().clone()
        self.optimizer.step()
        self.steps += not torch.equal(before, self._layer.weight)

    def loss(self):
        return 1.0 if self._has_flat_score else (self._layer.weight[:, 0] - self._validation_target).norm().item()
