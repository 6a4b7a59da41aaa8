"""Recognizes a project whose stored swarm has a recipe that is only read. Its initial model shows that."""

from contextlib import suppress
from pathlib import Path

from swarmp2p.core.errors import SwarmError
from swarmp2p.ml.boosting.model import EARLIER_FORMAT_PROBLEM, has_earlier_format
from swarmp2p.ml.merge.tensors import read_schema


def describe_earlier_recipe(model: Path) -> str:
    """Return why a model's file cannot be trained, or an empty string if it can, or is missing or damaged."""
    with suppress(SwarmError, OSError):
        if has_earlier_format(read_schema(model).by_name()):
            return EARLIER_FORMAT_PROBLEM
    return ""
