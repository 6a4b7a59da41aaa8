"""The writing of weights to a file, with the checks that other members apply to an update."""

import contextlib
import os
import tempfile
from pathlib import Path
from typing import IO

from swarmp2p.common.files import translate_disk_full_errors
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.unixfs import CHUNKS_PER_HASH_BATCH, HASH_SIZE, Hashed, each_chunk, leaf_hashes, root
from swarmp2p.ml.merge.tensors import Weights, write_to_anonymous_file, write_weights, write_weights_with_chunk_callback
from swarmp2p.ml.merge.validate import validate_model_update_chunk
from swarmp2p.peer.training.learner_capabilities import SubprocessLearner


def write_validated_weights(
    source: Weights | SubprocessLearner, destination: Path, schema: ModelFileSchema, max_abs: float, *, hashed: bool
) -> Hashed | None:
    """Write weights to a file, and validate each chunk along the way.

    Args:
        source: The learner's weights, as a mapping or a file, or a learner that writes them itself.
        destination: The file to write.
        schema: The expected tensor names, shapes and dtypes.
        max_abs: The largest allowed absolute value.
        hashed: Whether to hash the file, which is needed if other members fetch it.

    Returns:
        The file's digest and leaf list (its chunk hashes), or None if `hashed` is false.

    Raises:
        InvalidUpdate: If other members would reject the weights.
    """
    validator = _ChunkValidator(schema, max_abs, hashed=hashed)
    if isinstance(source, Path):
        write_weights(source, destination, schema)
        validator.check_file(destination)
    elif isinstance(source, SubprocessLearner):
        with translate_disk_full_errors(destination.parent), open(destination, "wb", opener=_open_private) as file:
            source.write_weights_into(file, schema, validator.check_chunks)
    else:
        write_weights_with_chunk_callback(
            source, destination, schema, validator.check_chunks, chunks_per_call=CHUNKS_PER_HASH_BATCH
        )
    return validator.hashed() if hashed else None


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def write_validated_anonymous_file(
    source: Weights | SubprocessLearner, folder: Path, schema: ModelFileSchema, max_abs: float
) -> IO[bytes]:
    """Write and validate weights like `write_validated_weights`, but return them as an open file that has no name."""
    check = _ChunkValidator(schema, max_abs, hashed=False).check_chunks
    if not isinstance(source, SubprocessLearner):
        return write_to_anonymous_file(source, folder, schema, check, CHUNKS_PER_HASH_BATCH)
    with translate_disk_full_errors(folder), contextlib.ExitStack() as on_failure:
        file = on_failure.enter_context(tempfile.TemporaryFile(dir=folder))
        source.write_weights_into(file, schema, check)
        file.seek(0)
        on_failure.pop_all()
    return file


def validate_and_hash_file(path: Path, schema: ModelFileSchema, max_abs: float) -> Hashed:
    validator = _ChunkValidator(schema, max_abs)
    validator.check_file(path)
    return validator.hashed()


class _ChunkValidator:
    """A validator that checks a file's chunks in order and optionally hashes them. It raises `InvalidUpdate`."""

    def __init__(self, schema: ModelFileSchema, max_abs: float, *, hashed: bool = True) -> None:
        self._schema = schema
        self._max_abs = max_abs
        self._should_hash = hashed
        self._leaves = bytearray()

    def check_chunks(self, first: int, data: memoryview) -> None:
        for index, chunk in each_chunk(first, data):
            validate_model_update_chunk(self._schema, index, chunk, self._max_abs)
        if self._should_hash:
            self._leaves[first * HASH_SIZE :] = leaf_hashes(data)  # A restarted learner begins again at chunk 0.

    def check_file(self, path: Path) -> None:
        buffer = memoryview(bytearray(min(CHUNKS_PER_HASH_BATCH * CHUNK_SIZE, self._schema.size)))
        with path.open("rb") as file:
            for first in range(0, self._schema.chunks, CHUNKS_PER_HASH_BATCH):
                self.check_chunks(first, buffer[: file.readinto(buffer)])

    def hashed(self) -> Hashed:
        leaf_list = bytes(self._leaves)
        return Hashed(root(leaf_list, self._schema.size).digest, self._schema.size, leaf_list)
