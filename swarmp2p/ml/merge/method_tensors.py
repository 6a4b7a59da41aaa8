"""The tensors that the training method `auto` adds to a swarm's model (docs/reference/protocol.md).

They are merged like any non-trainable tensor. The number in a name is the version of the recipe that introduced the tensor,
so the initial model fixes the recipe for as long as the swarm runs. A stored model without the budget is only read.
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
"""The tensors that only learners with access to their layers and their optimizer change."""
RUNNING_MEANS_TENSOR = f"{_PREFIX}3.running_means"
"""What the momentum has added to a model's running means, which get none without it (see `auto_method.running_means`)."""
AUTO_TENSORS = NETWORK_TENSORS | {MOMENTUM_TENSOR, BUDGET_TENSOR, RUNNING_MEANS_TENSOR}
FLOOR_METADATA_KEY = f"{_PREFIX}3.floor"
"""The metadata key that marks a model whose list of non-trainable tensors may lack some (see `auto_method.floor`)."""
CONTROL_VARIATE_SUFFIX = ":c"
"""The suffix that is added to a parameter's name to name its SCAFFOLD control variate among the weights."""
EARLIER_AUTO_PROBLEM = (
    'This model has version 1 of the training method "auto", which can overfit. It can be read but no longer trained.'
)


def uses_auto(schema: ModelFileSchema) -> bool:
    return MOMENTUM_TENSOR in schema.by_name()


def has_earlier_auto(schema: ModelFileSchema) -> bool:
    """Return whether a model has version 1 of `auto`, which puts no limit on the momentum."""
    return uses_auto(schema) and BUDGET_TENSOR not in schema.by_name()


def is_method_tensor(name: str) -> bool:
    """Return whether a tensor belongs to a training method, and not to the network."""
    return name in AUTO_TENSORS or name.endswith(CONTROL_VARIATE_SUFFIX)


def require_same_method(own: ModelFileSchema, swarm: ModelFileSchema) -> None:
    """Raise `SchemaMismatch` if the swarm's model has tensors of a training method that a member's weights lack."""
    missing = swarm.by_name().keys() - own.by_name().keys()
    if any(name.startswith(_PREFIX) for name in missing - AUTO_TENSORS):
        raise SchemaMismatch(
            'The swarm uses a newer version of the training method "auto".',
            "Install the release of swarmp2p that the founder uses.",
        )
    if missing & AUTO_TENSORS:
        raise SchemaMismatch(
            'The swarm uses the training method "auto", which this learner cannot take.',
            'Use the same kind of learner as the founder, or create the swarm with method="fedavg".',
        )
    if any(name.endswith(CONTROL_VARIATE_SUFFIX) for name in missing):
        raise SchemaMismatch(
            'The swarm uses the training method "scaffold", for which each member shares its gradients.',
            'Pass method="scaffold" and `optimizer` to the learner or callback.',
        )


def without_method_tensors(schema: ModelFileSchema) -> ModelFileSchema:
    """Return the schema of the network's own tensors, which is what users get."""
    if not uses_auto(schema):
        return schema
    entries = [(each.name, each.dtype, each.shape) for each in schema.tensors if each.name not in AUTO_TENSORS]
    metadata = {key: text for key, text in schema.metadata.items() if key != FLOOR_METADATA_KEY}
    network = canonical_model_file_schema(entries, metadata)
    if NON_TRAINABLE_METADATA_KEY not in schema.metadata:
        return network
    return mark_tensors_non_trainable(network, non_trainable_tensor_names(schema) - AUTO_TENSORS)
