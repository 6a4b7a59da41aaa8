"""Attempts on the merged models alone: intersecting a site's leaves, and subtracting one fit's totals from another's.

They know nothing of the sites' checks, and also run on release 0.5.0.
"""

import logging

import numpy as np
import pandas as pd

from swarmp2p import simulate, split_patients
from swarmp2p.common.rule_spelling import MASKED_SUMS_RULE
from swarmp2p.ml.boosting import masked_format, slots
from swarmp2p.ml.boosting.bins import assign_bins
from swarmp2p.ml.boosting.trees import TreeFormat
from tests.disclosure.member_view import Recorded, linear_rounds, to_sums, unscale

COLUMNS = 6
CLINIC_PATIENTS = 120


def draw_site(rng, rows, intercept):
    x = pd.DataFrame(rng.normal(size=(rows, COLUMNS))).add_prefix("lab")
    return x, 1 * (rng.random(rows) < 1 / (1 + np.exp(-intercept - x.lab0.to_numpy())))


def draw_clinic(rng, cases):
    return draw_site(rng, CLINIC_PATIENTS, 0)[0], 1 * (np.arange(CLINIC_PATIENTS) < cases)


def train(tables, rounds=200, **options):
    sites = [Recorded(table, **options) for table in tables]
    logging.disable(logging.WARNING)
    try:
        simulate(
            lambda member: sites[member],
            members=len(sites),
            rounds=rounds,
            rule=MASKED_SUMS_RULE,
            min_updates=len(sites),
        )
    finally:
        logging.disable(logging.NOTSET)
    return sites


def count_suspects(seed, **options):
    """Return how many of a clinic's patients are in all of its positive leaves, which only its one case can cause.

    The partners have enough cases for trees. The clinic's rows serve only to count who meets the leaves' conditions.
    """
    rng = np.random.default_rng(seed)
    tables = [draw_site(rng, 1500, -2), draw_site(rng, 1000, -2), clinic := draw_clinic(rng, 1)]
    observer = train(tables, max_trees=1000, **options)[0]
    shape = TreeFormat(6, COLUMNS, 1)
    is_suspect = np.ones(CLINIC_PATIENTS, bool)
    models = [model for model in map(masked_format.unpack, observer.loaded.values()) if np.any(model["sums.trees"])]
    assert models, "No site has sent a tree."
    for model in models:
        for share, tree in zip(*slots.read_slots(model["sums.slots"], model["sums.trees"]), strict=True):
            nodes = np.rint(tree).astype(np.int32)
            if share < 0.1 and (nodes[shape.splits :] > 0).any():
                bins = assign_bins(clinic[0].to_numpy(), model["trees.grid"])
                is_suspect &= shape.predict(nodes[None], bins)[:, 0] > 0
    return int(is_suspect.sum()) if is_suspect[0] else CLINIC_PATIENTS


def sum_others_cases(sites):
    """Return the number of cases at the other sites and their columns' sums, as the first site can compute them."""
    observer = sites[0]
    number, total = next(iter(linear_rounds(observer.loaded).items()))
    total = to_sums(total, sum(site.weight for site in sites))
    own = to_sums(observer.sent[number], observer.weight)
    products = sum(sign * (2 * x["sums.curvature"][0] - x["sums.gradients"][0]) for sign, x in ((1, total), (-1, own)))
    return products[0], products[0] * unscale(products[1:] / products[0], total)


def miss_of_departed_case(seed, renumber):
    """Return by how many standard deviations the difference of two fits misses the only case of a site that has left.

    `renumber` gives the patients' numbers in the second fit, from which a project splits its table.
    """
    rng = np.random.default_rng(seed)
    tables = [*(draw_site(rng, rows, -2.3) for rows in (400, 150, 100)), draw_clinic(rng, 1)]
    numbers = [rng.integers(2**63, size=len(y), dtype=np.uint64) for _, y in tables]
    numbers[-1][0] = numbers[-1][split_patients(numbers[-1]).train[-1]]  # The case is among the training rows.

    def fit(numbers):
        rows = [split_patients(each).train for each in numbers]
        return sum_others_cases(train([(x.iloc[i], y[i]) for (x, y), i in zip(tables, rows, strict=False)], rounds=10))

    _, first = fit(numbers)
    _, second = fit([*map(renumber, numbers[:-1])])
    return float(np.abs(first - second - tables[-1][0].iloc[0]).max())
