"""Everything that one member sees while real peers train the default model, and its attempts to recover patients.

The attempts know the tensors' meaning, but nothing of the sites' checks. This file also runs on release 0.4.0.
"""

import inspect
import itertools
from dataclasses import dataclass, field

import numpy as np
import trio

from swarmp2p import ConfigError, LearnerFailed
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.core.config import PeerSettings
from swarmp2p.ml.boosting.linear import STEP_SIZES
from swarmp2p.ml.boosting.model import Stage, read_scaling, read_stage
from swarmp2p.testing.memory_swarm import open_memory_swarm

OBSERVER, VICTIM = range(2)
ABSENCE_SECONDS = 60
ALL_ROWS = {"all_rows": True} if "all_rows" in inspect.signature(BoostingLearner).parameters else {}


class Recorded(BoostingLearner):
    """A learner that keeps the models that it loads and the updates that it sends, by round."""

    def __init__(self, table, **options):
        super().__init__(*table, **{"classes": [0, 1], "max_trees": 0, **ALL_ROWS, **options})
        self.loaded, self.sent, self.question = {}, {}, None

    def set_weights(self, weights):
        super().set_weights(weights)
        self.loaded[round(weights["round"][0])] = {name: np.array(values) for name, values in weights.items()}

    def train(self, interval):
        try:
            super().train(interval)
        except ConfigError as error:
            self.question = str(error)
            raise
        update = self.get_weights()
        self.sent[round(update["round"][0])] = update


@dataclass
class View:
    sites: list
    is_masked: bool
    merges_during_absence: list = field(default_factory=list)

    def sums(self):
        """Yield the number of patients and their gradients in all rounds, for each set that the observer can isolate."""
        observer, victim = self.sites[:2]
        if not self.is_masked:
            yield victim.weight, [to_sums(each, victim.weight) for each in linear_rounds(victim.sent).values()]
        rows = sum(site.weight for site in self.sites)
        rounds = linear_rounds(observer.loaded)
        others = [to_sums(each, rows) for each in rounds.values()]
        for number, total in zip(rounds, others, strict=True):
            own = to_sums(observer.sent[number], observer.weight)
            total |= {name: total[name] - own[name] for name in ("sums.gradients", "sums.curvature")}
        yield rows - observer.weight, others


def linear_rounds(models):
    return {number: model for number, model in sorted(models.items()) if read_stage(model) is Stage.LINEAR}


def to_sums(model, rows):
    factor = 8 * rows / model.get("sums.scale", [0])[0] if model.get("sums.scale") else 8 * rows
    return {**model, **{name: factor * model[name][..., 0] for name in ("sums.gradients", "sums.curvature")}}


async def watch(tables, terms, *, victim_leaves=False, **options):
    """Train until the end, or until a site asks its operator. The victim may leave during the linear fit, and return."""
    view = View([Recorded(table, **options) for table in tables], "masked" in terms["rule"])
    names = [f"site{index}" for index in range(len(tables))]
    timing = {"grace": 10, "collect_timeout": 30, "settings": PeerSettings(linger=1)}

    async def run(index):
        site = view.sites[index]
        if index == VICTIM and victim_leaves:
            async with swarm.peer(names[index], site, weight=site.weight) as peer:
                async for _ in peer.rounds():
                    if len(linear_rounds(site.loaded)) >= 2:
                        break
            await trio.sleep(ABSENCE_SECONDS)
            view.merges_during_absence = [*view.sites[OBSERVER].loaded.keys() - {0, *site.sent}]
        async with swarm.peer(names[index], site, weight=site.weight) as peer:
            await peer.run()
        if index == OBSERVER:
            nursery.cancel_scope.cancel()

    try:
        async with (
            open_memory_swarm(view.sites[0].get_weights(), names, rounds=40, **terms, **timing) as swarm,
            trio.open_nursery() as nursery,
        ):
            for index in range(len(tables)):
                nursery.start_soon(run, index)
    except* LearnerFailed:
        if not any(site.question for site in view.sites):
            raise
    return view


def unscale(standardized, model):
    means, deviations = read_scaling(model)
    return standardized[..., : len(means)] * deviations + means


def guess_from_products(rounds):
    """At zero coefficients, the gradient gives each column's sum over the cases. Take it for one patient's value."""
    first = rounds[0]
    return unscale((2 * first["sums.curvature"][0] - first["sums.gradients"][0])[None, 1:], first)


def guess_from_categories(rounds):
    """If one patient has a category, or none, its gradient gives that patient's score at every point that was tried."""
    points = np.vstack([(each["linear.coefficients"] + each["search.direction"] * STEP_SIZES).T for each in rounds])
    gradients = np.vstack([each["sums.gradients"] for each in rounds])
    first = 1 + len(rounds[0]["scaler.mean"])
    errors = np.column_stack([gradients[:, first:], gradients[:, 0] - gradients[:, first:].sum(axis=1)])
    risks = (errors % 1).clip(1e-9, 1 - 1e-9)
    scores = np.log(risks / (1 - risks)) - points[:, :1] - np.pad(points[:, first:], [(0, 0), (0, 1)])
    return unscale(np.linalg.lstsq(points[:, 1:first], scores, rcond=None)[0].T, rounds[0])


def guess_from_span(patients, rounds):
    """The gradients of a wide table span its rows, which diagonalize the Gram matrices of two rounds' weighted squares."""
    gradients = np.vstack([each["sums.gradients"] for each in rounds])
    if min(gradients.shape) < patients or not rounds[0]["sums.curvature"][1].any():
        return np.zeros((0, len(rounds[0]["scaler.mean"])))
    basis = np.linalg.svd(gradients / np.linalg.norm(gradients, axis=1, keepdims=True), full_matrices=False)[2][
        :patients
    ]
    products = np.einsum("ic,jc->cij", basis, basis).reshape(basis.shape[1], -1)
    squares = np.column_stack([rounds[number]["sums.curvature"][1] for number in (0, 2)])
    early, late = np.linalg.lstsq(products, squares, rcond=1e-10)[0].T.reshape(2, patients, patients)
    rows = np.linalg.eig(late @ np.linalg.pinv(early))[1].real.T @ basis
    return unscale(rows[:, 1:] / rows[:, :1], rounds[0])


def recovers(view, secret):
    """Return whether any attempt gives the first values of a patient's row to within 0.01."""
    for patients, rounds in view.sums():
        if rounds:
            guesses = np.vstack(
                [guess_from_products(rounds), guess_from_categories(rounds), guess_from_span(patients, rounds)]
            )
            if (np.abs(guesses[:, : len(secret)] - secret) < 0.01).all(axis=1).any():
                return True
    return False


def isolates_victim(view):
    """Return whether two totals and the observer's own parts combine to the victim's gradient."""
    observer, victim = view.sites[:2]
    totals = linear_rounds(observer.loaded)
    for number, step in itertools.product(totals.keys() & victim.sent.keys(), range(len(STEP_SIZES))):
        if number + 1 in totals:
            seen = [(models[number], step, models[number + 1]) for models in (totals, observer.sent)]
            known = np.hstack([np.hstack([a["sums.gradients"][s], b["sums.gradients"][0]]) for a, s, b in seen])
            wanted = victim.sent[number]["sums.gradients"][step]
            missed = wanted - known @ np.linalg.lstsq(known, wanted, rcond=None)[0]
            if np.linalg.norm(missed) < 0.01 * np.linalg.norm(wanted):
                return True
    return False
