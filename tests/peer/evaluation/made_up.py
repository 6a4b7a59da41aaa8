"""Synthetic test cases and signed evaluation statements."""

from pathlib import Path
from typing import Any

import numpy as np

from swarmp2p import ClassificationResults
from swarmp2p.common.identity import Key
from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore, Statement
from tests.reporting.told_swarm import ToldSwarm

MANIFEST = ToldSwarm(4, 5).manifest
KEYS = [Key.from_seed(f"site {number}") for number in range(5)]
CID = "bafkreihm4bseo2rkq5ee2siwgi7hueetkf6eb2v62r7ag5x3aet7pudepy"


def cases(*counts: int, seed: int = 0, skill: float = 1.5, **more: Any) -> ClassificationResults:
    """Return `counts[i]` cases of class i, with mostly correct predictions."""
    truth = np.repeat(np.arange(len(counts)), counts)
    odds = np.exp(
        np.random.default_rng(seed).normal(size=(len(truth), len(counts))) + skill * np.eye(len(counts))[truth]
    )
    return ClassificationResults(truth, odds / odds.sum(1, keepdims=True), **more)


def pooled(several: list[ClassificationResults]) -> ClassificationResults:
    """Concatenate the cases of several sites."""
    return ClassificationResults(
        np.concatenate([each.y_true for each in several]), np.concatenate([each.probabilities for each in several])
    )


def stated(folder: Path, key: Key, says: Any) -> Statement[Any]:
    return EvaluationStatementStore(folder, MANIFEST).sign_and_add(says, key)
