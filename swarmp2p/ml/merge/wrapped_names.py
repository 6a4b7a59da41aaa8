"""The tensor names of stored swarms whose initial model has the prefix of Opacus's wrapper.

Their names start with `_module.`. A learner with such a model accepts them too, and adopts them with its first merged model.
"""

import json
from collections.abc import Iterable

from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS
from swarmp2p.ml.merge.weights_description import OPTIONAL_TENSORS_METADATA_KEY

OPACUS_NAME_PREFIX = "_module."
WRAPPED_METADATA_KEY = "swarmp2p.wrapped"
"""The metadata key by which a learner says that it accepts the prefix."""


def to_wrapped_name(name: str) -> str:
    return name if name in AUTO_TENSORS else OPACUS_NAME_PREFIX + name


def has_wrapped_names(names: Iterable[str]) -> bool:
    return all(name.startswith(OPACUS_NAME_PREFIX) or name in AUTO_TENSORS for name in names)


def with_wrapped_names_if_needed(own: ModelFileSchema, swarm: ModelFileSchema) -> ModelFileSchema:
    """Return the schema that a learner's weights will have once it has loaded the swarm's model."""
    if (
        WRAPPED_METADATA_KEY not in own.metadata
        or has_wrapped_names(own.by_name())
        or not has_wrapped_names(swarm.by_name())
    ):
        return own
    optional = parse_json_string_list(own.metadata.get(OPTIONAL_TENSORS_METADATA_KEY, "")) or ()
    metadata = {**own.metadata, OPTIONAL_TENSORS_METADATA_KEY: json.dumps([*map(to_wrapped_name, optional)])}
    return canonical_model_file_schema(
        ((to_wrapped_name(each.name), each.dtype, each.shape) for each in own.tensors), metadata
    )
