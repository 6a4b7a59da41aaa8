"""The stored files that say which model is the default, what an export lacks, and which files a command has written."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p import load_weights
from swarmp2p.common.default_outputs import is_foreign_file
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import SchemaMismatch

ARCHIVE = Path(__file__).parents[2] / "interop/released/default_models/1"
HOME = ARCHIVE / "home"
EXPORT = ARCHIVE / "model.safetensors"


def test_the_home_gives_its_model_with_the_personal_layers():
    np.testing.assert_allclose(load_weights(HOME, framework="numpy")["1.bias"], 0.9852, atol=1e-4)


def test_the_export_names_what_it_lacks():
    with pytest.raises(SchemaMismatch, match=r"1\.bias"):
        load_weights(EXPORT, framework="numpy")
    assert load_weights(EXPORT, framework="numpy", shared_only=True).keys() == {"0.weight", "0.bias"}


def test_the_home_recognizes_its_export():
    assert not is_foreign_file(EXPORT, HOME)
    assert is_foreign_file(HOME / "swarm.toml", HOME)


def test_the_terms_accept_only_named_metrics():
    assert load_manifest(HOME / "swarm.toml").metric.named_only
