"""Validation of a swarm's initial model and draft manifest."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from swarmp2p.control.admin.founding import complete_draft_manifest
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.testing.local_swarm import local_draft


@pytest.mark.parametrize(
    ("value", "word"), [(-np.inf, "an infinite value"), (np.nan, "NaN"), (2e9, "magnitude above 1e")]
)
def test_initial_model_with_nonfinite_or_huge_values_is_rejected(tmp_path: Path, value: float, word: str) -> None:
    """Most often a causal mask, which models keep as a buffer."""
    model = tmp_path / "model.safetensors"
    draft = local_draft((bytes(20),), 2, 3, ("memory:",), max_abs=1e9)

    def save(masked: float) -> None:
        mask = np.zeros((4, 4), np.float32)
        mask[0, 1:] = masked
        save_file({"weight": np.zeros(3, np.float32), "mask": mask}, model)

    save(-1e9)
    assert complete_draft_manifest(draft, model).genesis
    save(value)
    with pytest.raises(SchemaMismatch, match=f"mask.*{word}") as caught:
        complete_draft_manifest(draft, model)
    assert "persistent=False" in caught.value.hint


def test_swarm_name_is_unicode_normalized(tmp_path: Path) -> None:
    """An é is one letter on some systems, and an e with an accent on others."""
    save_file({"weight": np.zeros(3, np.float32)}, tmp_path / "model.safetensors")
    draft = local_draft((bytes(20),), 2, 3, ("memory:",))
    cids = {
        complete_draft_manifest(replace(draft, name=name), tmp_path / "model.safetensors").cid
        for name in ("\xe9", "e\u0301")
    }
    assert len(cids) == 1
