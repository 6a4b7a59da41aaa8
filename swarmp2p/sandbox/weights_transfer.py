"""The transfer of a training script's weights to its node, without an intermediate copy.

The node reads each byte once into its own buffer, where it is validated, hashed and written to the update's file. The script
never has access to that buffer or that file, so it cannot change a byte after the node has hashed it.

On one machine, the bytes go through the script's socket: first the safetensors header of all its weights, and then the
tensors that the node has asked for, in that order. A cluster job writes a safetensors file to the shared file system instead.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, TypeAlias

from swarmp2p.common.files import pread_all
from swarmp2p.core.errors import MalformedModel, SchemaMismatch
from swarmp2p.core.tensor_schema import (
    HEADER_LENGTH_PREFIX_BYTES,
    ModelFileSchema,
    canonical_model_file_schema,
    describe_schema_difference,
    parse_header_length,
    parse_schema,
)
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.unixfs import CHUNKS_PER_HASH_BATCH
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.tensors import (
    COPY_BUFFER_BYTES,
    BeforeChunkWriteCallback,
    Weights,
    infer_weights_schema,
    read_schema,
    tensor_to_little_endian_bytes,
)
from swarmp2p.ml.merge.weights_description import OPTIONAL_TENSORS_METADATA_KEY

ByteReader: TypeAlias = Callable[[memoryview, int], None]
"""A function that fills a buffer with the bytes at an offset of the script's weights. A stream ignores the offset."""


def send_weights(weights: Weights, names: Sequence[str], send: Callable[[bytes | memoryview], None]) -> None:
    """Send the header of `weights`, and then those of the tensors `names` that they include. This runs in the script.

    Raises:
        SchemaMismatch: If the weights are not named tensors of dtypes that can be aggregated.
    """
    schema = infer_weights_schema(weights)
    send(schema.head)
    if not isinstance(weights, Path):
        for name in filter(weights.__contains__, names):
            send(tensor_to_little_endian_bytes(weights[name]))
        return
    tensors = read_schema(weights).by_name()
    with weights.open("rb") as file:
        for tensor in (tensors[name] for name in names if name in tensors):
            for offset in range(tensor.start, tensor.stop, COPY_BUFFER_BYTES):
                length = min(COPY_BUFFER_BYTES, tensor.stop - offset)
                if len(piece := pread_all(file.fileno(), length, offset)) < length:
                    raise MalformedModel(
                        f"The model file {weights.name} was truncated while it was being read.", "Save the file again."
                    )
                send(piece)


def file_reader(handle: int) -> ByteReader:
    """Return a reader for an open file. It raises `ValueError` if the file ends too early."""

    def read(buffer: memoryview, offset: int) -> None:
        os.lseek(handle, offset, os.SEEK_SET)
        while buffer:
            if not (count := os.readv(handle, [buffer])):
                raise ValueError("the weights file is truncated")
            buffer = buffer[count:]

    return read


def receive_header(read: ByteReader) -> ModelFileSchema:
    """Read the header of a script's weights, or raise `ValueError` if it is malformed."""
    try:
        read(memoryview(prefix := bytearray(HEADER_LENGTH_PREFIX_BYTES)), 0)
        read(memoryview(entries := bytearray(parse_header_length(prefix) - len(prefix))), len(prefix))
        return parse_schema(prefix + entries)
    except (MalformedModel, SchemaMismatch) as error:  # Its message may quote the script.
        raise ValueError(error.args[0]) from None


def require_same_tensors(sent: ModelFileSchema, swarm: ModelFileSchema) -> None:
    """Raise `SchemaMismatch` unless a script has exactly the swarm's tensors, apart from those that it marks as optional."""
    unused = {*(parse_json_string_list(sent.metadata.get(OPTIONAL_TENSORS_METADATA_KEY, "")) or ())}
    unused -= swarm.by_name().keys()
    own = {(tensor.name, tensor.dtype, tensor.shape) for tensor in sent.tensors if tensor.name not in unused}
    if own != {(tensor.name, tensor.dtype, tensor.shape) for tensor in swarm.tensors}:
        difference = describe_schema_difference(swarm, canonical_model_file_schema(own))
        raise SchemaMismatch(
            f"The local model does not match the swarm's model: {difference}",
            "Build the same architecture as the swarm's initial model, with identical tensor names, dtypes and shapes.",
        )


def receive_tensors(
    read: ByteReader,
    sent: ModelFileSchema,
    swarm: ModelFileSchema,
    file: IO[bytes],
    on_chunks: BeforeChunkWriteCallback,
) -> Exception | None:
    """Write a script's tensors to `file`, with the header and in the order of the swarm's model.

    Args:
        read: The reader of the script's weights.
        sent: The script's header, which has passed `require_same_tensors`.
        swarm: The schema of the swarm's model.
        file: The file to write, from its start.
        on_chunks: A function that receives the chunks just before they are written.

    Returns:
        The error that `on_chunks` or the file raised, if any. The remaining tensors are still read, so that the script can
        answer the next request.
    """
    buffer, starts = memoryview(bytearray(min(CHUNKS_PER_HASH_BATCH * CHUNK_SIZE, swarm.size))), sent.by_name()
    error: Exception | None = None

    def read_header(target: memoryview, offset: int) -> None:
        target[:] = swarm.head[offset : offset + len(target)]

    sections: list[tuple[ByteReader, int, int]] = [(read_header, 0, len(swarm.head))]
    sections += [(read, starts[tensor.name].start, starts[tensor.name].stop) for tensor in swarm.tensors]
    position = filled = 0
    file.seek(0)
    for read_section, offset, stop in sections:
        while offset < stop:
            count = min(stop - offset, len(buffer) - filled)
            read_section(buffer[filled : filled + count], offset)
            offset, filled = offset + count, filled + count
            if filled < len(buffer) and position + filled < swarm.size:
                continue
            try:
                if error is None:
                    on_chunks(position // CHUNK_SIZE, buffer[:filled])
                    file.write(buffer[:filled])
            except Exception as raised:
                error = raised
            position, filled = position + filled, 0
    return error
