"""The stage of a table's fit, which says more than its round number. It is read from an untrusted merged model."""

from contextlib import suppress
from pathlib import Path

import numpy as np

from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address, Digest
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.files.saved_models import list_saved_models, read_saved_swarm

STAGE_NAMES = {
    Stage.INITIAL: "counting patients",
    Stage.SCALING: "scaling the columns",
    Stage.LINEAR: "fitting the linear model",
    Stage.TREES: "growing trees",
    Stage.FINISHED: "complete",
}


def read_file_stage(path: Path) -> Stage | None:
    """Return the stage of a model's file without reading its other tensors, or None unless it is the default model."""
    with suppress(SwarmError, OSError, LookupError, ValueError):
        tensors = read_schema(path).by_name()
        if COEFFICIENTS_TENSOR in tensors and tensors["stage"].dtype == "F64":
            return read_stage({"stage": np.fromfile(path, "<f8", 1, offset=tensors["stage"].start)})
    return None


def read_saved_stage(home: Path, contract: Address, digest: Digest | None = None) -> Stage | None:
    """Return the stage of the swarm's latest model in a home, or None if that is absent or lacks the given `digest`."""
    with suppress(SwarmError, OSError):
        swarm = read_saved_swarm(home)
        for saved, path in list_saved_models(home, "latest")[:1]:
            if swarm is not None and swarm.contract == contract and digest in (None, saved):
                return read_file_stage(path)
    return None
