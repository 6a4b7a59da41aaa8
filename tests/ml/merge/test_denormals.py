"""A thread that flushes denormals would compute different bytes, so it must not merge."""

from collections.abc import Iterator

import pytest
import torch

from swarmp2p.core.errors import KernelFault
from swarmp2p.ml.merge.mean_kernels import require_ieee_arithmetic
from swarmp2p.ml.merge.registry import rule_from_draft
from tests.ml.merge.files import begin, model_of


@pytest.fixture
def flushing() -> Iterator[None]:
    """Flush denormals to zero, as some training scripts do."""
    if not torch.set_flush_denormal(True):
        pytest.skip("this processor cannot flush denormals")
    try:
        yield
    finally:
        torch.set_flush_denormal(False)
    require_ieee_arithmetic()


@pytest.mark.usefixtures("flushing")
def test_merge_is_refused_when_denormals_are_flushed() -> None:
    schema, files = model_of([1.0], [2.0])
    for rule in ("krum", "weighted_mean"):
        with pytest.raises(KernelFault, match="flushes denormal"):
            begin(rule_from_draft(rule), schema, files, [1, 1])
