"""Recognizes a project whose stored swarm has a recipe that is only read. Its initial model shows that."""

from contextlib import suppress
from pathlib import Path

from swarmp2p.core.errors import SwarmError
from swarmp2p.ml.boosting.model import EARLIER_FORMAT_PROBLEM, has_earlier_format
from swarmp2p.ml.merge.method_tensors import EARLIER_AUTO_PROBLEM, has_earlier_auto
from swarmp2p.ml.merge.tensors import read_schema


def describe_earlier_recipe(model: Path) -> str:
    """Return why a model's file cannot be trained, or an empty string if it can, or is missing or damaged."""
    with suppress(SwarmError, OSError):
        schema = read_schema(model)
        if has_earlier_format(schema.by_name()):
            return EARLIER_FORMAT_PROBLEM
        if has_earlier_auto(schema):
            return EARLIER_AUTO_PROBLEM
    return ""
