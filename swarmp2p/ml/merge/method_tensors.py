"""The tensors that the training method `auto` adds to a swarm's model (docs/reference/protocol.md).

They are merged like any non-trainable tensor. The number in a name is the version of the recipe that introduced the tensor,
so the initial model fixes the recipe for as long as the swarm runs.
"""

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.ml.merge.buffers import NON_TRAINABLE_METADATA_KEY, mark_tensors_non_trainable, non_trainable_tensor_names

_PREFIX = "swarmp2p.auto/"
MOMENTUM_TENSOR = f"{_PREFIX}1.momentum"
BUDGET_TENSOR = f"{_PREFIX}2.budget"
MERGES_TENSOR = f"{_PREFIX}1.merges"
SECOND_MOMENTS_TENSOR = f"{_PREFIX}1.second_moments"
NETWORK_TENSORS = frozenset({MERGES_TENSOR, SECOND_MOMENTS_TENSOR})
"""The tensors that only learners with access to their layers and their optimizer have."""
AUTO_TENSORS = NETWORK_TENSORS | {MOMENTUM_TENSOR, BUDGET_TENSOR}


def uses_auto(schema: ModelFileSchema) -> bool:
    return MOMENTUM_TENSOR in schema.by_name()


def require_same_method(own: ModelFileSchema, swarm: ModelFileSchema) -> None:
    """Raise `SchemaMismatch` if the swarm's model has tensors of `auto` that a member's weights lack."""
    missing = swarm.by_name().keys() - own.by_name().keys()
    if any(name.startswith(_PREFIX) for name in missing - AUTO_TENSORS):
        raise SchemaMismatch(
            'The swarm uses a newer version of the training method "auto".',
            "Install the release of swarmp2p that the founder uses.",
        )
    if MOMENTUM_TENSOR in missing:
        raise SchemaMismatch(
            'The founder has chosen the training method "auto", but this member uses another one.',
            'Pass method="auto" to the learner or callback, or wrap your own learner in swarmp2p.AutoLearner.',
        )
    if missing & NETWORK_TENSORS:
        raise SchemaMismatch(
            'The founder\'s training method "auto" shares the state of the optimizer, which this learner cannot reach.',
            'Use the same kind of learner or callback as the founder, with method="auto".',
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
