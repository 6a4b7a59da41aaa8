"""The checks of what the users have once a case has finished."""

import re
from collections import Counter

import numpy as np
import pytest
from numpy.linalg import norm
from safetensors.numpy import load_file

from swarmp2p import SchemaMismatch, load_weights
from tests.combinations import task
from tests.combinations.learners import budget_of
from tests.combinations.reference import epsilon_after

CODEC_TOLERANCES = {
    "plain": 0.001,
    "f16": 0.01,
    "int8": 0.01,
    "bf16": 0.02,
    "int4": 1 / 7,
    "topk": 0.15,
    "sparse": 0.15,
}
"""The allowed distance from the reference's model, relative to the distance that training has moved that model.

That of `int4` is its largest rounding error in one round, which a server's momentum carries into all later ones.
"""
NOISE_TOLERANCE = 0.02


def check_budgets(swarm):
    if not swarm.case.is_private:
        return
    for name, site in swarm.sites.items():
        learners = [learner for learner in swarm.learners if learner.site is site]
        spent = epsilon_after(sum(learner.steps for learner in learners))
        assert spent <= budget_of(site), f"{name} has exceeded its budget: {spent:.2f} of {budget_of(site):.2f}"
        assert spent <= learners[-1].privacy_spent()["epsilon"] + 1e-3, f"{name} understates its spent budget"


async def check_models(swarm, reference):
    for kind in ("best", "latest"):
        files = [await peer.export(swarm.devices[name] / "out.safetensors", kind) for name, peer in swarm.peers.items()]
        assert len({file.read_bytes() for file in files}) == 1, f"The members export different {kind} models"
        exported = load_file(files[0])
        assert {name.removesuffix(":c") for name in exported} == {"shared.weight"}, (
            f"The export has the tensors {[*exported]}"
        )
        for name in swarm.peers:
            stored = load_weights(swarm.devices[name] / "home", kind, framework="numpy")
            assert np.array_equal(stored["shared.weight"], exported["shared.weight"]), f"{name} stores another model"
            assert ("local.running_mean" in stored) == (swarm.case.method == "fedbn"), f"{name} lacks its own layers"
        if swarm.case.method == "fedbn":
            with pytest.raises(SchemaMismatch, match="lacks"):
                load_weights(files[0], framework="numpy")
    weights = exported["shared.weight"][:, 0]
    expected = reference.head.weights
    error = norm(weights - expected) / norm(expected - task.INITIAL_WEIGHTS)
    tolerance = CODEC_TOLERANCES[swarm.case.codec] + NOISE_TOLERANCE * swarm.case.is_private
    assert error <= tolerance, f"The model is {error:.1%} off: {weights} instead of {expected}"


def check_contributions(swarm, reference):
    merges = reference.head.shares
    true_counts = Counter(name for merge in merges for name in merge)
    true_shares = {name: np.mean([merge.get(name, 0) for merge in merges]) for name in true_counts}
    for member, peer in swarm.peers.items():
        counts = Counter()
        shares = Counter()
        for each in peer.result.contributions:  # A replaced device has two rows.
            counts[each.name] += each.merges
            shares[each.name] += each.merge_share
        assert counts == true_counts, f"{member} counts the merges {counts}, and not {true_counts}"
        assert {**+shares} == pytest.approx(true_shares), f"{member} shows the shares {shares}, and not {true_shares}"


def list_due_warnings(case):
    """Return patterns for the warnings that say something true about a case."""
    bad_round = task.ROUNDS_BEFORE_EVENT + 1
    is_due_by_pattern = {
        "budget of frugal|this member has finished training": case.privacy == "short_budget",
        f"^Round {bad_round}: .* was scaled down|^Clipped the updates": case.event == "rollback",
        "continues from its best model": case.event == "more_rounds",
    }
    return [pattern for pattern, is_due in is_due_by_pattern.items() if is_due]


def check_warnings(case, warnings):
    if case.codec in ("topk", "sparse") and case.rule != "weighted_mean":  # A larger model would suffer.
        others = [text for text in warnings if "may train poorly" not in text]
        assert others != warnings, "Nothing has warned that the rule does not suit sparse updates"
        warnings = others
    false = {text for text in warnings if not any(re.search(pattern, text) for pattern in list_due_warnings(case))}
    assert not false, f"A healthy swarm has logged warnings: {sorted(false)}"
