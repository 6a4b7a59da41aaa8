"""Helpers that `test_rules.py` shares with other tests."""

from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE

MIXED: list[tuple[str, str, tuple[int, ...]]] = []
MIXED += [
    (f"{dtype}.{part}", dtype, (20_000 + 7_001 * part,) + part * (1,))
    for dtype in MEAN_KERNELS_BY_DTYPE
    for part in range(2)
]
MIXED += [("scalar", "F32", ()), ("empty", "F16", (0, 3))]
