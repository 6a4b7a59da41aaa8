"""The tensors that the training method `auto` adds to a swarm's model (docs/reference/protocol.md).

They are merged like any non-trainable tensor. Their names contain the recipe's version, so the initial model fixes the
recipe for as long as the swarm runs.
"""

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.ml.merge.buffers import NON_TRAINABLE_METADATA_KEY, mark_tensors_non_trainable, non_trainable_tensor_names

_PREFIX = "swarmp2p.auto/"
MERGES_TENSOR = f"{_PREFIX}1.merges"
MOMENTUM_TENSOR = f"{_PREFIX}1.momentum"
SECOND_MOMENTS_TENSOR = f"{_PREFIX}1.second_moments"
AUTO_TENSORS = frozenset({MERGES_TENSOR, MOMENTUM_TENSOR, SECOND_MOMENTS_TENSOR})


def uses_auto(schema: ModelFileSchema) -> bool:
    return schema.by_name().keys() >= AUTO_TENSORS


def require_same_method(own: ModelFileSchema, swarm: ModelFileSchema) -> None:
    """Raise `SchemaMismatch` if the swarm's model has tensors of `auto` that a member's weights lack."""
    if uses_auto(swarm) and not uses_auto(own):
        raise SchemaMismatch(
            'The founder has chosen the training method "auto", but this member uses another one.',
            'Pass method="auto" to the learner or callback.',
        )
    if any(name.startswith(_PREFIX) for name in swarm.by_name().keys() - AUTO_TENSORS):
        raise SchemaMismatch(
            'The swarm uses a newer version of the training method "auto".',
            "Install the release of swarmp2p that the founder uses.",
        )


def without_method_tensors(schema: ModelFileSchema) -> ModelFileSchema:
    """Return the schema of the network's own tensors, which is what users get."""
    if not uses_auto(schema):
        return schema
    entries = [(each.name, each.dtype, each.shape) for each in schema.tensors if each.name not in AUTO_TENSORS]
    network = canonical_model_file_schema(entries, schema.metadata)
    if NON_TRAINABLE_METADATA_KEY not in schema.metadata:
        return network
    return mark_tensors_non_trainable(network, non_trainable_tensor_names(schema) - AUTO_TENSORS)
