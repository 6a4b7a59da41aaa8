"""The initial model of an experiment whose founder has another model than the one that `start_from` names."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from swarmp2p.common.experiment_names import EXPERIMENTS_FOLDER
from swarmp2p.common.file_names import VOCABULARY_FILE
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.complex_tensors import with_paired_dtypes
from swarmp2p.ml.merge.growth import GrowthReport, Tokens, grow_model
from swarmp2p.ml.merge.tensors import copy_tensors, read_schema
from swarmp2p.ml.merge.weights_description import VOCABULARY_METADATA_KEY, has_tokens
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.method_choice import save_founders_model
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


async def write_learner_model(learner: Learner, path: Path) -> None:
    """Write the weights of a founder's learner as an initial model."""
    thread = LearnerThread(learner)
    if thread.has_earlier_training:  # Its weights would include the earlier swarm's moments or control variates.
        await thread.call(lambda _: thread.reset_training_state())
    await thread.call(lambda own: save_founders_model(own, path))


async def _read_tokens(learner: Learner) -> Tokens:
    def read(own: Learner) -> Tokens:
        return LearnerCapabilities(own).read_weights(lambda weights: getattr(weights, "tokens", ()))

    return await LearnerThread(learner).call(read)


async def remember_vocabulary(home: Path, learner: Learner | None, model: ModelFileSchema) -> None:
    """Store the tokens of a new swarm's model at its founder, so that a later experiment can match them by name."""
    path = home / VOCABULARY_FILE
    path.unlink(missing_ok=True)
    if learner is not None and VOCABULARY_METADATA_KEY in model.metadata and (tokens := await _read_tokens(learner)):
        await trio.to_thread.run_sync(save_command_state, path, {"tokens": tokens})


def _find_vocabulary(home: Path, model: ModelFileSchema) -> Tokens:
    for path in (home / VOCABULARY_FILE, *home.glob(f"{EXPERIMENTS_FOLDER}/*/{VOCABULARY_FILE}")):
        with suppress(SwarmError, OSError, LookupError, TypeError, ValueError):
            tokens = [(word, index) for word, index in read_saved_command_state(path)["tokens"]]
            if has_tokens(model.metadata, tokens):
                return tokens
    return ()


async def grow_start_model(
    home: Path, source: Path, schema: ModelFileSchema, new: Learner | Path, out: Path
) -> GrowthReport:
    """Write the founder's learner or model file `new` with all that fits from `source`, which has these weights."""
    old_tokens = await trio.to_thread.run_sync(_find_vocabulary, home, schema)
    if isinstance(new, Path):
        new_tokens = await trio.to_thread.run_sync(_find_vocabulary, home, read_schema(new))
    else:
        new_tokens = await _read_tokens(new)
    with TemporaryDirectory(prefix="swarmp2p-", dir=home) as folder:
        template = Path(folder) / out.name
        if isinstance(new, Path):
            await trio.to_thread.run_sync(copy_tensors, new, template, with_paired_dtypes(read_schema(new)))
        else:
            await write_learner_model(new, template)
        grow = partial(grow_model, source, schema, template, out, old_tokens=old_tokens, new_tokens=new_tokens)
        return await trio.to_thread.run_sync(grow)
