"""Federated learning of the task on one machine, with exact, unmasked updates. It imports nothing of swarmp2p."""

import math
from dataclasses import dataclass, field, replace
from functools import cache

import numpy as np
from numpy.linalg import norm

from tests.combinations import task

SIZE = len(task.INITIAL_WEIGHTS)
UNWEIGHTED_RULES = ("coordinate_median", "trimmed_mean", "krum", "multi_krum")


@cache
def epsilon_after(steps):
    """Return the exact privacy loss of full-batch DP-SGD (B. Balle and Y.-X. Wang, 2018, theorem 8)."""
    mu = math.sqrt(steps) / task.NOISE_MULTIPLIER
    low = 0.0
    high = 100.0 if steps else 0.0
    while high - low > 1e-6:
        epsilon = (low + high) / 2
        present, absent = (math.erfc((epsilon / mu + side) / math.sqrt(2)) / 2 for side in (-mu / 2, mu / 2))
        if present - math.exp(epsilon) * absent > task.DELTA:
            low = epsilon
        else:
            high = epsilon
    return high


def aggregate(rule, changes, shares):
    """Combine the rows of `changes` with the default parameters of a rule."""
    count = len(changes)
    if rule == "coordinate_median":
        return np.median(changes, axis=0)
    if rule == "trimmed_mean":
        return np.sort(changes, axis=0)[count // 4 : count - count // 4].mean(axis=0)
    if rule == "norm_clipping":
        return (shares / np.maximum(1, norm(changes, axis=1))) @ changes
    if rule == "geometric_median":
        point = np.median(changes, axis=0)
        for _ in range(8):
            point = np.average(changes, axis=0, weights=shares / np.maximum(1e-6, norm(changes - point, axis=1)))
        return point
    if rule.endswith("krum"):
        scores = np.sort(norm(changes[:, None] - changes, axis=2) ** 2)[:, : count - 2].sum(axis=1)
        return changes[np.argsort(scores)[: 1 if rule == "krum" else count - 3]].mean(axis=0)
    return shares @ changes


def round_to_two_bits(change):
    """Round a merged model's change as `down=sparse` specifies. Unlike in an update, no later round makes up for this."""
    fraction, exponent = np.frexp(change)
    return np.ldexp(np.round(4 * fraction) / 4, exponent)


@dataclass(frozen=True)
class Model:
    """A merged model, with the state of the rule and of the method, and each site's share of each merge so far."""

    weights: np.ndarray
    change: np.ndarray
    variate: np.ndarray
    first_moment: np.ndarray | float = 0.0
    second_moment: np.ndarray | float = 0.0
    outer_momentum: float = 0.0
    merges: int = 0
    shares: tuple[dict[str, float], ...] = ()


@dataclass
class LocalState:
    velocity: np.ndarray = field(default_factory=lambda: np.zeros(SIZE))
    variate: np.ndarray | None = None
    trained: np.ndarray | None = None


class Reference:
    """`models` has the initial model and then the result of each merge, including those that were rolled back."""

    def __init__(self, case):
        self._case = case
        self._sites = {site.name: site for site in task.list_sites(case)}
        self._states = {name: LocalState() for name in self._sites}
        self._steps = dict.fromkeys(self._sites, 0)
        self._extrapolates = case.method == "auto" and "fed" not in case.rule
        second_moment = 0.0 if case.rule.startswith("flower") else 0.001**2
        self.head = Model(task.INITIAL_WEIGHTS, np.zeros(SIZE), np.zeros(SIZE), second_moment=second_moment)
        self.models = [self.head]

    def can_train(self, name):
        return self._steps[name] != self._sites[name].affordable_steps

    def restart(self, name, *, keeps_home=True):
        """A new process has no optimizer state. A home stores the member's last weights, unless those are secret."""
        is_stored = keeps_home and not self._case.is_masked
        self._states[name] = LocalState(trained=self._states[name].trained if is_stored else None)

    def return_to(self, index):
        if self.models[index] is not self.head:
            self.head = self.models[index]
            self._knows_scale = False
            self._states = {name: LocalState() for name in self._sites}

    def forget_momentum(self):
        self.head = replace(self.head, change=np.zeros(SIZE), outer_momentum=0.0)

    def merge(self, names):
        case = self._case
        head = self.head
        rows = np.array([self._sites[name].rows if self.can_train(name) else 1 for name in names])
        changes = np.array([self.train(name) for name in names]) - np.append(head.weights, head.variate)
        if case.rule in UNWEIGHTED_RULES:
            rows = np.ones(len(names))
        shares = rows / rows.sum()
        mean, variate_change = np.split(aggregate(case.rule, changes, shares), 2)
        model = self._take_server_step(mean)
        self.head = replace(
            model,
            variate=head.variate + variate_change,
            outer_momentum=self._next_outer_momentum(model) if self._extrapolates else 0.0,
            shares=(*head.shares, dict(zip(names, shares, strict=True))),
        )
        self.models.append(self.head)

    def _starting_point(self, state):
        head = self.head
        start = head.weights + head.outer_momentum * head.change
        if self._extrapolates and state.trained is not None and self._case.codec not in ("topk", "sparse"):
            drift = head.weights - state.trained
            start += drift / 2 / max(1, norm(drift) / norm(head.weights) / 0.1) ** 3
        return start

    def train(self, name, batches=task.BATCHES_PER_ROUND):
        """Return a site's trained weights, followed by its control variate or by the momentum of `auto`."""
        site = self._sites[name]
        state = self._states[name]
        start = self._starting_point(state)
        passed_on = self.head.outer_momentum * np.eye(SIZE)[0] if self._extrapolates else self.head.variate
        if not self.can_train(name):
            state.trained = None
            return np.append(start, passed_on)
        weights = start
        gradients = []
        for _ in range(batches):
            gradient = weights - site.target
            if self._case.is_private:
                gradient /= max(1, norm(gradient) / site.max_grad_norm)
            gradients.append(gradient.copy())
            if self._case.method == "fedprox":
                gradient += 0.1 * (weights - start)
            if state.variate is not None:
                gradient += self.head.variate - state.variate
            state.velocity = task.MOMENTUM * state.velocity + gradient
            weights = weights - task.LEARNING_RATE * state.velocity
            self._steps[name] += 1
        state.trained = weights
        if self._case.method != "scaffold":
            return np.append(weights, passed_on)
        state.variate = np.mean(gradients, axis=0)
        return np.append(weights, state.variate)

    def _take_server_step(self, mean):
        rule = self._case.rule
        head = self.head
        change = mean + 0.9 * head.change if rule == "fedavgm" else mean
        if rule.endswith(("adam", "yogi")):
            first = 0.9 * head.first_moment + 0.1 * mean
            excess = head.second_moment - mean**2
            second = head.second_moment - 0.01 * (excess if rule.endswith("adam") else mean**2 * np.sign(excess))
            change = 0.01 * first / (np.sqrt(second) + 0.001)
            if rule == "flower_fedadam":
                change *= math.sqrt(1 - 0.99 ** (head.merges + 2)) / (1 - 0.9 ** (head.merges + 2))
            head = replace(head, first_moment=first, second_moment=second)
        if self._case.codec == "topk":
            change = round_to_two_bits(change)
        return replace(head, weights=head.weights + change, change=change, merges=head.merges + 1)

    def _next_outer_momentum(self, model):
        """Every step of this task is long and goes one way, so the method `auto` extrapolates by its limit."""
        return 0.06 * norm(model.weights) / norm(model.change) if model.change.any() else 0.0
