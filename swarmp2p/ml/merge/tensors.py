"""Conversion between a learner's tensors and the safetensors files that a swarm exchanges (docs/reference/protocol.md,
section 2).

PyTorch is imported only if the learner has supplied a torch tensor or requests torch tensors.
"""

import logging
import mmap
import os
import sys
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path
from typing import IO, Any, Literal, TypeAlias

import numpy as np
from numpy.typing import NDArray
from safetensors import safe_open

from swarmp2p.common.extras import install_command
from swarmp2p.common.files import expand_user, open_atomic_write, require_safe_output_path, translate_disk_full_errors
from swarmp2p.core.errors import MalformedModel, SchemaMismatch, SwarmError
from swarmp2p.core.tensor_schema import (
    HEADER_LENGTH_PREFIX_BYTES,
    ITEM_SIZE_BY_DTYPE,
    SAFETENSORS_METADATA_KEY,
    ModelFileSchema,
    TensorHeaderEntry,
    canonical_model_file_schema,
    describe_schema_difference,
    parse_header_length,
    parse_schema,
)
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.buffers import (
    NON_TRAINABLE_METADATA_KEY,
    mark_tensors_non_trainable,
    parse_json_string_list,
    require_same_extra_state,
)
from swarmp2p.ml.merge.chunk_layout import UNSUPPORTED_DTYPE_HINT, MemoryMappedModelFile, TensorElementRange
from swarmp2p.ml.merge.complex_tensors import (
    COMPLEX_TENSORS_METADATA_KEY,
    PART_DTYPE_BY_COMPLEX_NAME,
    describe_complex_tensors,
    list_paired_tensors,
    with_paired_dtypes,
)
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.method_tensors import FLOOR_METADATA_KEY, require_same_method
from swarmp2p.ml.merge.validate import require_finite_in_range_tensor_values
from swarmp2p.ml.merge.weights_description import (
    MODEL_DESCRIPTION_METADATA_KEYS,
    OPTIONAL_TENSORS_METADATA_KEY,
    TABLE_METADATA_KEY,
    compare_model_metadata,
    explain_other_transformers_release,
    get_metadata,
    with_extra_state,
)
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata as WeightsWithMetadata
from swarmp2p.ml.merge.wrapped_names import with_wrapped_names_if_needed

FRAMEWORK_METADATA_KEY = "format"
"""The metadata key that names the framework. Transformers 4 refuses a file that has other metadata but not this key."""

_log = logging.getLogger(__name__)

BeforeChunkWriteCallback: TypeAlias = Callable[[int, memoryview], object]
"""A callback that receives consecutive chunks before they are written.

Its arguments are the index of the first chunk and the chunks' bytes, in a buffer that is reused afterward.
"""


Array: TypeAlias = Any
"""A NumPy array, a torch tensor, or any object with `__array__`, such as a JAX array or a Keras variable's value."""
ArrayFramework: TypeAlias = Literal["numpy", "torch"]
Weights: TypeAlias = Mapping[str, Array] | Path
"""The result of a learner's `get_weights`: tensors by name, or the path of a safetensors file."""

COPY_BUFFER_BYTES = 1 << 20
"""The number of bytes that are copied between files at a time."""
MAX_CACHED_HEADER_BYTES = 1 << 18
TORCH_PICKLE_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt")
"""The file extensions of PyTorch's pickle-based checkpoints."""


def validate_model_output_path(path: str | Path) -> Path:
    """Validate an output path with `require_safe_output_path`, and warn if its extension suggests a PyTorch pickle file."""
    output_path = require_safe_output_path(Path(path))
    if output_path.suffix in TORCH_PICKLE_SUFFIXES:
        _log.warning(
            "%s is saved in safetensors format, despite its extension. Rename it to %s, or load it with "
            "safetensors.torch.load_file.",
            output_path.name,
            output_path.with_suffix(".safetensors").name,
        )
    return output_path


_parse_recent_schema = lru_cache(maxsize=4)(parse_schema)
"""`parse_schema` with a cache, because all models of a swarm have one header, which a round reads many times."""


def read_schema(path: Path) -> ModelFileSchema:
    """Read the schema of a safetensors file and check it against the file's size.

    Raises:
        MalformedModel: The file is not valid. The message names it.
    """
    size = path.stat().st_size
    with path.open("rb") as file:
        prefix = file.read(HEADER_LENGTH_PREFIX_BYTES)
        try:
            head = prefix + file.read(parse_header_length(prefix, size) - HEADER_LENGTH_PREFIX_BYTES)
            return (
                _parse_recent_schema(head, size) if len(head) <= MAX_CACHED_HEADER_BYTES else parse_schema(head, size)
            )
        except SwarmError as error:
            raise MalformedModel(f"{path.name}: {error.args[0]}", error.hint) from None


def memory_map_model_file(path: Path) -> MemoryMappedModelFile:
    """Memory-map a safetensors file for reading tensor elements.

    Raises:
        MalformedModel: The file is not valid.
    """
    schema = read_schema(path)
    with path.open("rb") as file:
        return MemoryMappedModelFile(schema, file)


def infer_weights_schema(weights: Weights) -> ModelFileSchema:
    """Return the canonical schema (tensor names, shapes, dtypes and file layout) of `weights`, which an initial model
    file written from them would have.

    Raises:
        SchemaMismatch: The weights are not named tensors of dtypes that can be aggregated.
    """
    if isinstance(weights, Path):
        file_schema = with_paired_dtypes(read_schema(weights))
        _require_mergeable_dtypes(weights, file_schema)
        kept_metadata = {
            key: text
            for key, text in file_schema.metadata.items()
            if key
            in (NON_TRAINABLE_METADATA_KEY, OPTIONAL_TENSORS_METADATA_KEY, TABLE_METADATA_KEY, FLOOR_METADATA_KEY)
            or key in (COMPLEX_TENSORS_METADATA_KEY, *MODEL_DESCRIPTION_METADATA_KEYS)
        }
        return canonical_model_file_schema(_collect_tensor_names_dtypes_shapes(file_schema), kept_metadata)
    if not isinstance(weights, Mapping):
        raise SchemaMismatch(
            f"The model weights must be a mapping, not {type(weights).__name__}.",
            "Return a dict of tensors by name, or the pathlib.Path of a safetensors file.",
        )
    entries = [_tensor_name_dtype_shape(name, value) for name, value in weights.items()]
    paired = [name for name, _, shape in entries if shape[-1:] == (2,) and len(shape) > np.ndim(weights[name])]
    return canonical_model_file_schema(entries, {**get_metadata(weights), **describe_complex_tensors(paired)})


def infer_schema_without_local_only_tensors(weights: Weights, swarm: ModelFileSchema) -> ModelFileSchema:
    """Return the schema (tensor names, shapes and dtypes) of a member's weights, without the tensors that are marked as
    optional and that the jointly trained model, described by `swarm`, lacks.
    """
    return _without_unused_optional_tensors(infer_weights_schema(weights), swarm)


def _without_unused_optional_tensors(schema: ModelFileSchema, swarm: ModelFileSchema) -> ModelFileSchema:
    unused = (
        set(parse_json_string_list(schema.metadata.get(OPTIONAL_TENSORS_METADATA_KEY, "")) or ())
        - swarm.by_name().keys()
    )
    return (
        canonical_model_file_schema(
            (entry for entry in _collect_tensor_names_dtypes_shapes(schema) if entry[0] not in unused), schema.metadata
        )
        if unused
        else schema
    )


def write_weights(
    weights: Weights | str,
    path: str | Path,
    schema: ModelFileSchema | None = None,
    untrained: Iterable[str] | None = None,
) -> ModelFileSchema:
    """Write weights atomically as a safetensors file.

    Only one tensor is held in memory at a time, or one MiB when copying from a file. A failure leaves no partial file
    behind.

    Args:
        weights: Named tensors on any device and in any memory order, or the path of a safetensors file.
        path: The file to write. An existing file is replaced, and it may be `weights` itself.
        schema: The swarm's schema, whose exact header the file gets. By default, the canonical schema of the weights is
            used.
        untrained: For a swarm's initial model, the names of non-trainable tensors, such as running statistics.

    Returns:
        The schema of the file.

    Raises:
        SchemaMismatch: The weights are not tensors or do not match the schema, or `untrained` names a missing tensor.
            The message names the tensor and what was expected and found.
        MalformedModel: `weights` is the path of a corrupted file.
        ConfigError: `path` is not writable, or it holds a key or a manifest.
        QuotaExceeded: There is not enough disk space.
    """
    if isinstance(weights, str):
        weights = expand_user(weights)
        if not weights.is_file():
            raise SchemaMismatch(
                f"The weights must be a mapping, not str, unless they name a file. There is no file {weights}.",
                "Pass the tensors by name, or the path of a safetensors file.",
            )
    target, path = _validate_or_infer_schema(weights, schema), validate_model_output_path(path)
    if untrained is not None:
        target = mark_tensors_non_trainable(target, untrained)
    if isinstance(weights, Path):
        copy_tensors(weights, path, target)
        return target
    with open_atomic_write(path) as file:
        file.writelines(_serialize_tensors(weights, target))
    return target


def write_weights_with_framework_metadata(
    weights: Weights, path: str | Path, untrained: Iterable[str] | None = None
) -> ModelFileSchema:
    """Write a swarm's initial model or a trained model as `write_weights` does, and mark PyTorch weights with the
    safetensors metadata `format = "pt"`.

    A file counts as PyTorch weights if it has that mark. Every model of a swarm inherits the metadata of the initial
    model.
    """
    schema = infer_weights_schema(weights)
    marked = isinstance(weights, Path) and read_schema(weights).metadata.get(FRAMEWORK_METADATA_KEY) == "pt"
    if marked or detect_array_framework(weights) == "torch":
        schema = canonical_model_file_schema(
            _collect_tensor_names_dtypes_shapes(schema), {**schema.metadata, FRAMEWORK_METADATA_KEY: "pt"}
        )
    return write_weights(weights, path, schema, untrained)


def write_weights_with_chunk_callback(
    weights: Mapping[str, Array],
    path: Path,
    schema: ModelFileSchema,
    on_chunks: BeforeChunkWriteCallback,
    chunks_per_call: int = 1,
) -> None:
    """Write weights to `path`, and pass the chunks to `on_chunks` while they are still in the CPU cache.

    Unlike `write_weights`, this is not atomic: a partial file exists during the call, and flushing it to disk is left
    to the caller. If `on_chunks` raises, the file is deleted and the exception propagates.
    """
    target = _validate_or_infer_schema(weights, schema)
    try:
        with (
            translate_disk_full_errors(path.parent),
            os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "wb") as file,
        ):
            _write_bytes_with_chunk_callback(
                _serialize_tensors(weights, target), file, target.size, on_chunks, chunks_per_call
            )
    except BaseException:
        path.unlink(missing_ok=True)
        raise


def write_to_anonymous_file(
    weights: Weights,
    folder: Path,
    schema: ModelFileSchema,
    on_chunks: BeforeChunkWriteCallback,
    chunks_per_call: int = 1,
) -> IO[bytes]:
    """Write weights as `write_weights_with_chunk_callback` does, but to a file in `folder` that has no name while it
    has content.

    Returns:
        The open file. The system deletes it when it is closed, including when the process is killed.
    """
    target = _validate_or_infer_schema(weights, schema)
    pieces = (
        _stream_model_file_in_target_layout(weights, target)
        if isinstance(weights, Path)
        else _serialize_tensors(weights, target)
    )
    with translate_disk_full_errors(folder), ExitStack() as on_failure:
        file = on_failure.enter_context(tempfile.TemporaryFile(dir=folder))
        _write_bytes_with_chunk_callback(pieces, file, target.size, on_chunks, chunks_per_call)
        file.flush()
        file.seek(0)
        on_failure.pop_all()
    return file


def _write_bytes_with_chunk_callback(
    pieces: Iterable[bytes | memoryview],
    file: IO[bytes],
    size: int,
    on_chunks: BeforeChunkWriteCallback,
    chunks_per_call: int,
) -> None:
    file.truncate(size)
    for number, chunks in enumerate(_rechunk(pieces, min(chunks_per_call * CHUNK_SIZE, size))):
        on_chunks(number * chunks_per_call, chunks)
        file.write(chunks)


class InMemoryWeightsReader:
    """A reader that presents a learner's tensors like a model file, copying at most one tensor at a time.

    Raises:
        SchemaMismatch: The weights do not match `schema`.
    """

    def __init__(self, weights: Mapping[str, Array], schema: ModelFileSchema, max_abs: float) -> None:
        self.schema = _validate_or_infer_schema(weights, schema)
        self._weights, self._max_abs = weights, max_abs
        self._cached_tensor: dict[str, memoryview] = {}

    def read(self, part: TensorElementRange) -> TensorElementArray:
        """Return the tensor elements that `part` selects, or raise `InvalidUpdate` if other members would reject their
        values, such as NaN, in a model update.
        """
        tensor, stored = part.tensor, MEAN_KERNELS_BY_DTYPE[part.tensor.dtype][0]
        if tensor.name not in self._cached_tensor:
            self._cached_tensor = {tensor.name: tensor_to_little_endian_bytes(self._weights[tensor.name])}
        elements = np.frombuffer(self._cached_tensor[tensor.name], stored, part.count, part.first * stored.itemsize)
        require_finite_in_range_tensor_values(tensor, part.first, elements, self._max_abs)
        return elements


def _validate_or_infer_schema(weights: Weights, schema: ModelFileSchema | None) -> ModelFileSchema:
    """Return `schema` after checking that the weights match it, or their canonical schema if it is None."""
    actual = (
        infer_weights_schema(weights) if schema is None else infer_schema_without_local_only_tensors(weights, schema)
    )
    target = actual if schema is None else schema
    actual_entries, expected_entries = (
        _collect_tensor_names_dtypes_shapes(actual),
        _collect_tensor_names_dtypes_shapes(target),
    )
    if actual_entries != expected_entries:
        hint = (
            "Build the same architecture as the swarm's initial model, with identical tensor names, dtypes and shapes."
        )
        if actual_entries > expected_entries:
            hint = (
                "The swarm shares only some of this model's tensors. Pass the callback the same `share` "
                "argument that was passed to `save_initial_model`."
            )
        raise SchemaMismatch(
            f"The local model's weights do not match the swarm's model: {describe_schema_difference(target, actual)}",
            hint,
        )
    return target


def _serialize_tensors(weights: Mapping[str, Array], target: ModelFileSchema) -> Iterator[bytes | memoryview]:
    """Yield the header and then the bytes of each tensor of a safetensors file."""
    yield target.head
    for tensor in target.tensors:
        yield tensor_to_little_endian_bytes(weights[tensor.name])


def _stream_model_file_in_target_layout(source: Path, target: ModelFileSchema) -> Iterator[bytes]:
    """Yield the tensors of the file `source` in the layout of `target`, piece by piece."""
    source_tensors = read_schema(source).by_name()
    yield target.head
    with source.open("rb") as reader:
        for tensor in target.tensors:
            yield from _read_tensor(reader, source_tensors[tensor.name], source.name)


def _read_tensor(reader: IO[bytes], tensor: TensorHeaderEntry, name: str) -> Iterator[bytes]:
    """Yield the bytes of one tensor, piece by piece. `name` is the file's name, for the error message."""
    reader.seek(tensor.start)
    remaining = tensor.stop - tensor.start
    while remaining:
        piece = reader.read(min(COPY_BUFFER_BYTES, remaining))
        if not piece:
            raise MalformedModel(
                f"The model file {name} was truncated while it was being read.", "Save the file again."
            )
        yield piece
        remaining -= len(piece)


def _rechunk(pieces: Iterable[bytes | memoryview], size: int) -> Iterator[memoryview]:
    """Regroup a stream of bytes into blocks of `size`, of which the last may be shorter. The buffer is reused."""
    buffer, filled = memoryview(bytearray(size)), 0
    for piece in pieces:
        remaining = memoryview(piece)
        while remaining:
            count = min(len(remaining), size - filled)
            buffer[filled : filled + count] = remaining[:count]
            filled, remaining = filled + count, remaining[count:]
            if filled == size:
                yield buffer
                filled = 0
    if filled:
        yield buffer[:filled]


def detect_array_framework(weights: Weights) -> ArrayFramework:
    """Return `"torch"` if the weights contain a torch tensor, and `"numpy"` otherwise."""
    if not isinstance(weights, Path) and any(_is_torch_tensor(value) for value in weights.values()):
        return "torch"
    return "numpy"


def read_weights(
    path: Path, like: Weights | ArrayFramework | None = None, names: Collection[str] | None = None
) -> dict[str, Array]:
    """Load the tensors of a safetensors file as writable, copy-on-write memory maps.

    Pages that are never accessed use no memory, and the file is never modified.

    Args:
        path: The file. It may be deleted while the tensors are in use, but not truncated.
        like: The learner's own weights, or their array kind. The default is `"numpy"`. Torch tensors are on the CPU,
            from where `load_state_dict` and `copy_` move them. NumPy arrays use the bfloat16 of `ml_dtypes`.
        names: The names of the tensors to read. The default is all tensors.

    Raises:
        MalformedModel: The file is corrupted.
        SchemaMismatch: A dtype cannot be merged, or torch is not installed.
    """
    kind = like if isinstance(like, str) else detect_array_framework(like) if like is not None else "numpy"
    schema = read_schema(path)
    _require_mergeable_dtypes(path, with_paired_dtypes(schema))
    tensors = [tensor for tensor in schema.tensors if names is None or tensor.name in names]
    weights = (
        _read_torch_tensors(path, tensors) if kind == "torch" else _memory_map_numpy_arrays(path, schema.size, tensors)
    )
    weights |= {name: _to_complex(weights[name]) for name in list_paired_tensors(schema) & weights.keys()}
    return with_extra_state(weights, schema.metadata)


def _to_complex(pairs: Array) -> Array:
    """Return a copy, because a file aligns pairs only to the size of one part, at which PyTorch's kernels can crash."""
    if _is_torch_tensor(pairs):
        return sys.modules["torch"].view_as_complex(pairs.clone())
    return pairs.copy().view(np.result_type(pairs.dtype, np.complex64))[..., 0]


def _read_torch_tensors(path: Path, tensors: Sequence[TensorHeaderEntry]) -> dict[str, Array]:
    try:
        with safe_open(path, "pt") as file:
            loaded = {tensor.name: file.get_tensor(tensor.name) for tensor in tensors}
    except ImportError:
        raise SchemaMismatch(
            "Cannot load the weights as PyTorch tensors, because PyTorch is not installed.",
            f"Install with: {install_command('torch')}",
        ) from None
    return loaded | {
        tensor.name: loaded[tensor.name].clone() for tensor in tensors if _is_tensor_offset_misaligned(tensor)
    }


def _memory_map_numpy_arrays(path: Path, size: int, tensors: Sequence[TensorHeaderEntry]) -> dict[str, Array]:
    """Memory-map tensors as NumPy arrays. The safetensors reader is avoided because it copies the whole file."""
    with path.open("rb") as file:
        pages = mmap.mmap(file.fileno(), size, access=mmap.ACCESS_COPY)
    weights: dict[str, Array] = {}
    for tensor in tensors:
        data = np.frombuffer(pages, np.uint8, tensor.stop - tensor.start, tensor.start)
        data = data.copy() if _is_tensor_offset_misaligned(tensor) else data
        weights[tensor.name] = data.view(_safetensors_dtype_to_numpy(tensor.dtype)).reshape(tensor.shape)
    return weights


def _is_tensor_offset_misaligned(tensor: TensorHeaderEntry) -> bool:
    """Return whether a tensor's offset is not a multiple of its item size, which some compute libraries cannot handle."""
    return tensor.start % ITEM_SIZE_BY_DTYPE[tensor.dtype] != 0


def _safetensors_dtype_to_numpy(dtype: str) -> Any:
    if dtype == "BF16":
        import ml_dtypes  # The import is deferred because most models do not use bfloat16.

        return np.dtype(ml_dtypes.bfloat16)
    if dtype == "C64":
        return np.dtype("<c8")
    return np.dtype(np.bool_) if dtype == "BOOL" else MEAN_KERNELS_BY_DTYPE[dtype][0]


_SAFETENSORS_DTYPE_BY_NAME = {
    "bfloat16" if dtype == "BF16" else _safetensors_dtype_to_numpy(dtype).name: dtype for dtype in MEAN_KERNELS_BY_DTYPE
}
"""The safetensors dtype for each NumPy or PyTorch dtype name. Matching bfloat16 by name avoids importing `ml_dtypes`."""


def _is_torch_tensor(value: object) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def _tensor_name_dtype_shape(name: object, value: Array) -> tuple[str, str, tuple[int, ...]]:
    """Return a tensor's name, safetensors dtype and shape without copying it."""
    if not isinstance(name, str) or name == SAFETENSORS_METADATA_KEY:
        raise SchemaMismatch(f"Invalid tensor name: {name!r}.", "Use strings as keys, as state_dict() does.")
    if _is_torch_tensor(value):
        if str(value.layout) != "torch.strided" or value.is_quantized or value.is_meta:
            raise SchemaMismatch(
                f"Tensor {name!r} is sparse, quantized or on the meta device, which is not supported.",
                "Convert it to a regular dense tensor, or leave it out of the weights.",
            )
        dtype_name, shape = str(value.dtype).removeprefix("torch."), tuple(value.shape)
    else:
        array = _as_numpy(name, value)
        dtype_name, shape = array.dtype.name, array.shape
    if dtype_name in PART_DTYPE_BY_COMPLEX_NAME:
        return name, PART_DTYPE_BY_COMPLEX_NAME[dtype_name], (*shape, 2)
    if dtype_name not in _SAFETENSORS_DTYPE_BY_NAME:
        raise SchemaMismatch(
            f"Tensor {name!r} has the dtype {value.dtype}, which cannot be aggregated.",
            "Convert the tensor to float32 or another common numeric dtype, or leave it out of the weights.",
        )
    return name, _SAFETENSORS_DTYPE_BY_NAME[dtype_name], shape


def _as_numpy(name: str, value: Array) -> NDArray[Any]:
    if isinstance(value, np.ndarray):
        return value
    if not hasattr(value, "__array__") or not hasattr(value, "dtype"):
        raise SchemaMismatch(
            f"The model weight {name!r} has the type {type(value).__name__}, but an array is required.",
            "Return a dict that maps names to NumPy arrays or PyTorch tensors.",
        )
    return np.asarray(value)


def tensor_to_little_endian_bytes(value: Array) -> memoryview:
    """Return a tensor's elements as little-endian bytes in C order."""
    if _is_torch_tensor(value):
        torch = sys.modules["torch"]
        flat = value.detach().resolve_conj().resolve_neg().to("cpu").contiguous().reshape(-1)
        array: NDArray[Any] = flat.view(torch.uint8).numpy() if flat.numel() else np.empty(0, np.uint8)
    else:
        array = np.ascontiguousarray(np.asarray(value)).reshape(-1)
    if array.dtype.kind in "fiuc":
        array = array.astype(array.dtype.newbyteorder("<"), copy=False)
    return array.view(np.uint8).data


def copy_tensors(
    source: Path,
    path: Path,
    target: ModelFileSchema,
    write_extra: Callable[[IO[bytes], TensorHeaderEntry], bool] = lambda file, tensor: False,
) -> None:
    """Copy the tensors of a safetensors file to a new file atomically, holding one MiB in memory at a time.

    Args:
        source: The file to read.
        path: The file to write.
        target: The schema of the new file. It may omit tensors of `source` or add others.
        write_extra: A function that is called for each tensor. It writes the added tensors and returns True for those.

    Raises:
        MalformedModel: `source` is corrupted.
        QuotaExceeded: There is not enough disk space.
    """
    source_tensors = read_schema(source).by_name()
    with source.open("rb") as reader, open_atomic_write(path) as writer:
        writer.write(target.head)
        for tensor in target.tensors:
            if not write_extra(writer, tensor):
                writer.writelines(_read_tensor(reader, source_tensors[tensor.name], source.name))


def _require_mergeable_dtypes(path: Path, schema: ModelFileSchema) -> None:
    for tensor in schema.tensors:
        if tensor.dtype not in MEAN_KERNELS_BY_DTYPE:
            raise SchemaMismatch(
                f"{path.name}: tensor {tensor} has a dtype that cannot be aggregated.", UNSUPPORTED_DTYPE_HINT
            )


def load_model_as_arrays_or_file(
    like: Mapping[str, Any] | ArrayFramework | Path, model: Path, schema: ModelFileSchema, new_path: Callable[[], Path]
) -> Mapping[str, Any] | Path:
    """Return the model file `model` in the form in which the user's training code supplies its own weights (`like`): as
    arrays or as a file.

    If a file is needed and the header of `model` differs from that of `schema`, the tensors are copied to `new_path()`.
    """
    if not isinstance(like, Path):
        return read_weights(model, like, schema.by_name())
    if read_schema(model).head == schema.head:
        return model
    copy = new_path()
    copy_tensors(model, copy, schema)
    return copy


def require_weights_match_schema(schema: ModelFileSchema, weights: Mapping[str, Any] | Path) -> None:
    """Raise `SchemaMismatch` if a learner's tensors, columns, classes or vocabulary differ from the swarm's model.

    The message names the difference.
    """
    require_matching_schema(infer_weights_schema(weights), schema)


def require_matching_schema(own: ModelFileSchema, swarm: ModelFileSchema) -> None:
    """Compare the schema of a learner's weights with the swarm's, as `require_weights_match_schema` does."""
    own = _without_unused_optional_tensors(with_wrapped_names_if_needed(own, swarm), swarm)
    # Compare names first, because they explain a mismatch better than shapes do.
    compare_model_metadata(own.metadata, swarm.metadata)
    require_same_method(own, swarm)
    require_same_extra_state(own, swarm)
    if _collect_tensor_names_dtypes_shapes(own) != _collect_tensor_names_dtypes_shapes(swarm):
        raise SchemaMismatch(
            f"The local model does not match the swarm's model: {describe_schema_difference(swarm, own)}",
            explain_other_transformers_release(own.metadata, swarm.metadata)
            + "Build the same architecture as the swarm's initial model, with identical tensor names, dtypes and shapes.",
        )


def _collect_tensor_names_dtypes_shapes(schema: ModelFileSchema) -> set[tuple[str, str, tuple[int, ...]]]:
    """Return the name, dtype and shape of each tensor, without the file offsets, which are irrelevant when comparing
    two members' models.
    """
    return {(tensor.name, tensor.dtype, tensor.shape) for tensor in schema.tensors}
