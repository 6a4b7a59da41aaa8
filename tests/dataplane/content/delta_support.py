"""Two consecutive models and their delta codec, for the delta and compression tests."""

import numpy as np

from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.registry import rule_from_draft

SCHEMA = canonical_model_file_schema([("bias", "F32", (1000,)), ("weights", "F32", (4, 60_000)), ("seen", "I64", (3,))])
STEPS = rule_from_draft("weighted_mean;down=int4").steps(SCHEMA)
RNG = np.random.default_rng(20_261_221)


def model(scale: float = 1.0, before: bytes = b"") -> bytes:
    """Return a random model, or `before` plus quantized noise with the standard deviation `scale`."""
    values = RNG.normal(scale=scale, size=241_000).astype("<f4")
    if not before:
        return SCHEMA.head + values.tobytes() + bytes(24)
    values += np.frombuffer(before, "<f4", 241_000, len(SCHEMA.head))
    merged = memoryview(bytearray(SCHEMA.head + values.tobytes() + bytes(24)))
    for index in range(SCHEMA.chunks):
        piece = slice(index * CHUNK_SIZE, (index + 1) * CHUNK_SIZE)
        STEPS.round(index, merged[piece], before[piece])  # type: ignore[union-attr]
    return bytes(merged)


OLD = model()
NEW = model(0.01, OLD)
