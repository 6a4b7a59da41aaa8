"""The protection of running variances that a learner cannot tell from its trained tensors.

A variance that falls from 1 to 0.02 looks like steady training, and the momentum would carry it below zero. Arrays of NumPy
or of a plain pytree do not say what they are, but a variance has no negative element. In any such tensor, the momentum and
the drift correction therefore each lower an element by at most a tenth. Trained tensors of this kind, such as the scales of
normalization layers, rarely change that fast.

The initial model's header says whether a swarm has the floor, so all members agree on it.
"""

from swarmp2p.ml.merge.chunk_layout import MemoryMappedModelFile, iter_tensor_element_batches, read_in_compute_dtype
from swarmp2p.ml.merge.floats import FLOATS
from swarmp2p.ml.merge.method_tensors import FLOOR_METADATA_KEY

MIN_KEPT_SHARE = 0.9


def find_floors(model: MemoryMappedModelFile) -> dict[str, float]:
    """Return the share of its values that each tensor of a merged model must keep, for those that may be variances."""
    if FLOOR_METADATA_KEY not in model.schema.metadata:
        return {}
    names = {tensor.name for tensor in model.schema.tensors if tensor.dtype in FLOATS}
    for part in iter_tensor_element_batches(model.schema):
        if part.tensor.name in names and (read_in_compute_dtype(part, model) < 0).any():
            names.remove(part.tensor.name)
    return dict.fromkeys(names, MIN_KEPT_SHARE)
