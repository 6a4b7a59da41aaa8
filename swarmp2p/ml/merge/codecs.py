"""Update codecs, which determine how a swarm's updates are compressed or quantized (docs/reference/protocol.md, section 8).

The rule parameter `wire` selects the codec.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from math import prod
from pathlib import Path
from typing import IO, TypeAlias

import numpy as np

from swarmp2p.common.files import open_atomic_write, pwrite_all
from swarmp2p.core.errors import InvalidUpdate, MalformedModel, SchemaMismatch
from swarmp2p.core.tensor_schema import (
    ITEM_SIZE_BY_DTYPE,
    ModelFileSchema,
    TensorHeaderEntry,
    TensorSpec,
    canonical_model_file_schema,
)
from swarmp2p.ml.merge.alignment import (
    chunk_aligned_update_schema,
    count_update_padding_bytes,
    split_range_at_section_boundaries,
)
from swarmp2p.ml.merge.buffers import large_trained_tensor_names, non_trainable_tensor_names
from swarmp2p.ml.merge.chunk_layout import (
    ChunkedTensorReader,
    TensorElementRange,
    TensorElementReader,
    read_in_compute_dtype,
    tensor_byte_ranges,
    tensors_by_name,
)
from swarmp2p.ml.merge.floats import FLOATS, TensorElementArray, as_compute_dtype, narrow
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE, shares
from swarmp2p.ml.merge.quantization import (
    CURVED_STEPS,
    ELEMENTS_PER_SCALE_FACTOR,
    INT4_STEPS,
    INT8_STEPS,
    MERGED_MODEL_STEPS_BY_CODEC,
    StepFormat,
    add_delta_within_limits,
    add_quantized_delta,
    add_scaled_delta,
    c_kernels_support_dtype,
    quantize_delta,
    quantize_with_residual,
    reshape_to_padded_blocks,
    weighted_mean_of_quantized_updates,
)
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.ml.merge.top_k import TOP_K_BLOCK_BYTES, TOP_K_BLOCK_ELEMENTS, decode_top_k, encode_top_k

ENCODE_BATCH_ELEMENTS = 2**18
"""The number of elements that are encoded at a time. It is a multiple of every codec's block size."""
TensorRangesWithEncodedElements: TypeAlias = list[tuple[TensorElementRange, TensorElementArray]]
"""Ranges of an update's tensors, identified by name, each with its elements in the stored dtype."""


class Wire(ABC):
    """The base class of update codecs, which define how members encode updates and how the merge decodes them."""

    name: str
    """The codec's name, which is the value of the parameter `wire` in rule IDs."""
    heads = 0
    """The number of earlier models that are needed to decode an update."""
    keep = 1
    """The number of an update's chunks to cache, because decoding adjacent runs reads them again."""
    plain = False
    """Whether updates contain the weights unchanged."""
    masked = False
    """Whether updates are masked for secure aggregation, so that a single update cannot be decoded."""
    group = 1
    """The minimum number of members whose updates the merge rule sees as a single update."""
    waits = False
    """Whether an update may postpone an element's change to a later update, however large it is, as a sparse codec does."""
    padded = False
    """Whether updates are laid out in chunk-aligned sections (see `swarmp2p.ml.merge.alignment`)."""
    down = "plain"
    """The default encoding of merged models in new swarms that use this codec. The rule parameter `down` overrides it."""

    @abstractmethod
    def schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        """Derive the schema (tensor names, dtypes and shapes) of model updates that are encoded with this codec.

        Args:
            weights: The schema of the learners' weights.

        Returns:
            The schema of update files.

        Raises:
            SchemaMismatch: A tensor has a name that the codec needs for its own data.
        """

    def sources(self, update: ModelFileSchema, part: TensorElementRange) -> list[TensorElementRange]:
        """Find the data in an update from which a range of the weights is decoded.

        Args:
            update: The schema of updates.
            part: A range of a weight tensor.

        Returns:
            The ranges of the update's tensors that are needed.
        """
        return [part]

    def read(
        self, update: ChunkedTensorReader, parts: Sequence[TensorElementRange], head: ChunkedTensorReader | None
    ) -> TensorElementArray:
        """Decode elements of one update.

        Args:
            update: The reader of the update.
            parts: The ranges of weight tensors to decode, all of one dtype.
            head: The reader of the model from which the update was trained, if the codec needs it.

        Returns:
            The elements in the model's stored dtype. Do not modify them.

        Raises:
            NotImplementedError: The codec cannot decode a single update.
        """
        raise NotImplementedError(f"The update codec {self.name} cannot decode an individual member's update")

    def read_all(
        self,
        updates: Sequence[ChunkedTensorReader],
        parts: Sequence[TensorElementRange],
        head: ChunkedTensorReader | None,
        weights: Sequence[int],
        groups: Sequence[Sequence[int]],
    ) -> list[TensorElementArray]:
        """Decode the same elements from all updates of a round.

        Args:
            updates: The readers of the updates.
            parts: The ranges of weight tensors to decode, all of one dtype.
            head: The reader of the model from which the updates were trained, if the codec needs it.
            weights: The weight of each update.
            groups: The groups of updates that were masked together for secure aggregation, as in `RoundInputs.groups`,
                but never empty.

        Returns:
            The arrays that the rule merges: one per update, or one per group with secure aggregation.
        """
        return [self.read(update, parts, head) for update in updates]

    def merged_weights(self, weights: Sequence[int], groups: Sequence[Sequence[int]]) -> Sequence[int]:
        """Compute the aggregation weight of each array of decoded updates that `read_all` returns.

        Args:
            weights: The weight of each update.
            groups: The groups of updates that were masked together for secure aggregation, as for `read_all`.

        Returns:
            One weight per array.
        """
        return weights

    def mean(
        self,
        updates: Sequence[ChunkedTensorReader],
        parts: Sequence[TensorElementRange],
        head: ChunkedTensorReader,
        weights: Sequence[int],
        out: TensorElementArray,
    ) -> bool:
        """Compute the weighted mean of the decoded updates directly, if the codec has a faster way than `read_all`.

        Args:
            updates: The readers of the updates.
            parts: The ranges of weight tensors to average, all of one dtype.
            head: The reader of the model from which the updates were trained.
            weights: The weight of each update.
            out: The array that receives the mean.

        Returns:
            True if the mean was written, or False if the caller must use `read_all`.
        """
        return False

    def pieces(self, update: ModelFileSchema, part: TensorElementRange) -> Iterable[TensorElementRange]:
        """Split a range of a weight tensor to match an encoded update, which may store the tensor as several smaller
        ones.

        Args:
            update: The schema of updates.
            part: A range of a weight tensor.

        Returns:
            The same elements, as ranges with the update's tensor names.
        """
        return (part,)

    def sent(self, update: ModelFileSchema) -> int:
        """Compute the payload size of an update.

        Args:
            update: The schema of updates.

        Returns:
            The size in bytes, without padding.
        """
        return update.size - (count_update_padding_bytes(update) if self.padded else 0)

    def encode_part(
        self, part: TensorElementRange, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorRangesWithEncodedElements, TensorElementArray]:
        """Encode a range of weight elements that a model update stores in a different dtype than the weights.

        Args:
            part: The range to encode. Its `first` is a multiple of `ENCODE_BATCH_ELEMENTS`.
            target: The values to encode, in the float dtype used for arithmetic.
            head: The same elements of the model from which they were trained.

        Returns:
            The data to write, and the values to which that data decodes.

        Raises:
            InvalidUpdate: The codec cannot represent a value.
            NotImplementedError: The codec is plain or masked, and so does not use this method.
        """
        raise NotImplementedError(f"The update codec {self.name} does not implement `encode_part`")

    def encode(
        self,
        weights: Path | TensorElementReader,
        head: Path,
        residual: Path | None,
        update: Path,
        left: Path,
        *,
        again: bool = False,
    ) -> None:
        """Write an update and its residual, the encoding error that is added to the next update (error feedback).

        New files are written atomically, and only one batch of elements is held in memory. This method is not used for
        plain updates, or for masked ones (see `swarmp2p.ml.merge.secure_aggregation`).

        Args:
            weights: The learner's weights, in the layout of `Rule.weights_schema`.
            head: The model from which the weights were trained.
            residual: The file that the previous call wrote to `left`, or None if there is no residual.
            update: The update file to write, with the schema of `Rule.update_schema`.
            left: The file for the new residual: the part of the weights and of `residual` that the update omits. It may
                be the same path as `residual`, which is then overwritten and is unusable if this call fails.
            again: Whether the next update will encode (nearly) the same weights, rather than weights trained from a
                newer merged model.

        Raises:
            InvalidUpdate: The codec cannot represent a value.
            MalformedModel: `residual` is corrupted or belongs to another model.
            QuotaExceeded: There is not enough disk space.
        """
        reader = memory_map_model_file(weights) if isinstance(weights, Path) else weights
        head_reader, feedback = (
            memory_map_model_file(head),
            None if residual is None else memory_map_model_file(residual),
        )
        target, residual_layout = self.schema(reader.schema), error_feedback_residual_schema(reader.schema)
        if residual is not None and feedback is not None and feedback.schema != residual_layout:
            raise MalformedModel(
                f"The error-feedback residual file {residual.name} belongs to a different model.",
                "Delete the file. The next update will then be encoded without a residual.",
            )
        with (
            open_atomic_write(update, flush=False) as out,  # Do not make the round wait for the disk.
            # Each part of the old residual is read before the new one overwrites it.
            left.open("r+b") if left == residual else open_atomic_write(left, flush=False) as residual_file,
        ):
            for file, schema in ((out, target), (residual_file, residual_layout)):
                pwrite_all(file.fileno(), schema.head, 0)
                file.truncate(schema.size)
            for part, piece in self._batches(reader.schema, target):
                if tensors_by_name(target)[piece.tensor.name].dtype == part.tensor.dtype:
                    _write_tensor_elements(out, target, piece, reader.read(part))
                    continue
                previous_residual = None if feedback is None else feedback.read(part)
                encoded, remainder = self._encode_with_feedback(
                    piece,
                    read_in_compute_dtype(part, reader),
                    read_in_compute_dtype(part, head_reader),
                    previous_residual,
                    again=again,
                )
                for encoded_part, elements in encoded:
                    _write_tensor_elements(out, target, encoded_part, elements)
                _write_tensor_elements(residual_file, residual_layout, part, remainder)

    def _batches(
        self, weights: ModelFileSchema, update: ModelFileSchema
    ) -> Iterator[tuple[TensorElementRange, TensorElementRange]]:
        """Yield all weight elements in batches, each as a range of a weight tensor and as the matching range in the
        encoded update.
        """
        for tensor in weights.tensors:
            offset, count = 0, (tensor.stop - tensor.start) // ITEM_SIZE_BY_DTYPE[tensor.dtype]
            for piece in self.pieces(update, TensorElementRange(tensor, 0, count)) if count else ():
                for first in range(0, piece.count, ENCODE_BATCH_ELEMENTS):
                    batch_size = min(ENCODE_BATCH_ELEMENTS, piece.count - first)
                    yield (
                        TensorElementRange(tensor, offset + first, batch_size),
                        TensorElementRange(piece.tensor, first, batch_size),
                    )
                offset += piece.count

    def _encode_with_feedback(
        self,
        part: TensorElementRange,
        weights: TensorElementArray,
        head: TensorElementArray,
        previous_residual: TensorElementArray | None,
        *,
        again: bool,
    ) -> tuple[TensorRangesWithEncodedElements, TensorElementArray]:
        """Encode the weights plus the previous encoding error (the residual), and return the encoded data and the new
        residual.
        """
        target = weights if previous_residual is None else weights + previous_residual
        encoded, decoded = self.encode_part(part, target, head)
        remainder = target - decoded
        if again and self.waits:
            # Weights that are sent again already contain everything except the previous residual. Accumulating more
            # than that would overshoot.
            if previous_residual is None:
                return encoded, np.zeros_like(remainder)
            np.clip(remainder, np.minimum(previous_residual, 0), np.maximum(previous_residual, 0), out=remainder)
        return encoded, remainder


@lru_cache(maxsize=8)
def error_feedback_residual_schema(weights: ModelFileSchema) -> ModelFileSchema:
    """Return the tensor layout of the error-feedback file, which holds what lossy updates have omitted from each float
    tensor.
    """
    return canonical_model_file_schema(
        (tensor.name, "F64" if tensor.dtype == "F64" else "F32", tensor.shape)
        for tensor in weights.tensors
        if tensor.dtype in FLOATS
    )


def _write_tensor_elements(
    file: IO[bytes], schema: ModelFileSchema, part: TensorElementRange, elements: TensorElementArray
) -> None:
    tensor: TensorHeaderEntry = tensors_by_name(schema)[part.tensor.name]
    data = np.ascontiguousarray(elements).data.cast("B")
    pwrite_all(file.fileno(), data, tensor.start + part.first * ITEM_SIZE_BY_DTYPE[tensor.dtype])


class UncompressedWeightsCodec(Wire):
    """The update codec `plain`, which stores the weights unchanged, in the layout of the initial model.

    It needs no parameter and is omitted from rule IDs.
    """

    name = "plain"
    plain = True

    def schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        return weights

    def read(
        self, update: ChunkedTensorReader, parts: Sequence[TensorElementRange], head: ChunkedTensorReader | None
    ) -> TensorElementArray:
        return update.read(parts)


class HalfPrecisionCodec(Wire):
    """The update codecs `bf16` and `f16`, which round float32 and float64 weights to 16 bits, with ties to even.

    Other dtypes are unchanged. bfloat16 keeps the range of float32 and 8 bits of precision. float16 keeps 11 bits, and
    its largest value is 65504. A float32 update shrinks by half.
    """

    keep = 2
    down = "int8.2"

    def __init__(self, name: str, dtype: str) -> None:
        self.name = name
        self._dtype = dtype

    def schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        return _half_precision_schema(weights, self._dtype)

    def read(
        self, update: ChunkedTensorReader, parts: Sequence[TensorElementRange], head: ChunkedTensorReader | None
    ) -> TensorElementArray:
        values = update.read(parts)
        dtype = parts[0].tensor.dtype
        if dtype not in ("F64", "F32"):
            return values
        return as_compute_dtype(self._dtype, values).astype(FLOATS[dtype], copy=False)

    def encode_part(
        self, part: TensorElementRange, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorRangesWithEncodedElements, TensorElementArray]:
        """Round the elements to 16 bits, as `Wire.encode_part` specifies. float64 is first rounded to float32."""
        encoded = np.empty(target.size, MEAN_KERNELS_BY_DTYPE[self._dtype][0])
        with np.errstate(over="ignore", under="ignore"):
            narrow(self._dtype, target.astype(np.float32), encoded)
        decoded = as_compute_dtype(self._dtype, encoded)
        if not np.isfinite(decoded).all():
            raise InvalidUpdate(
                f"Tensor {part.tensor} has a value outside the range of the update codec {self.name}.",
                "Check whether training has diverged. If such large weights are expected, use wire=bf16 or "
                "wire=plain in the merge rule.",
            )
        return [(part, encoded)], decoded.astype(target.dtype)


@lru_cache(maxsize=8)
def _half_precision_schema(weights: ModelFileSchema, dtype: str) -> ModelFileSchema:
    return canonical_model_file_schema(
        (tensor.name, dtype if tensor.dtype in ("F64", "F32") else tensor.dtype, tensor.shape)
        for tensor in weights.tensors
    )


QUANTIZATION_SCALE_NAME_SUFFIX = ":scale"
"""The suffix that is appended to a tensor's name to name its quantization scales."""


class DeltaCodec(Wire):
    """The base class of codecs that store trainable tensors as quantized differences from the latest merged model (the
    head).

    The differences are multiples of a scale that each block of elements shares. Other tensors are stored unchanged. A
    tensor NAME becomes NAME, whose bytes the subclass defines, and NAME:scale in float32. In a `padded` codec, this
    applies to each of the pieces into which a tensor is split for chunk alignment.

    Decoding multiplies each multiple by its scale in float32 and adds the head in the compute dtype. The sum is clipped
    to the dtype's `LIMITS` and rounded to the model's dtype.
    """

    heads = 1
    keep = 3
    block_size: int
    """The number of elements that share a scale."""
    dtype: str
    """The safetensors dtype of the encoded bytes."""

    def quantized_names(self, weights: ModelFileSchema) -> Collection[str]:
        """Return the names of the tensors that are quantized if they hold floats."""
        return tensors_by_name(weights).keys() - non_trainable_tensor_names(weights)

    def encoded_shape(self, shape: tuple[int, ...], count: int) -> tuple[int, ...]:
        """Return the shape of the encoded bytes for a tensor with this `shape` and `count` elements."""
        return self.byte_range(0, count)[1:]

    @abstractmethod
    def byte_range(self, first: int, end: int) -> tuple[int, int]:
        """Return the start and end of the encoded bytes that cover a tensor's elements from `first` up to `end`."""

    @abstractmethod
    def quantize(
        self, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorElementArray, TensorElementArray]:
        """Quantize `target - head`, the change from the latest merged model, and return the encoded bytes and per-block
        scales.

        Both arrays are in the float dtype used for arithmetic and start at a block boundary. A non-finite scale means
        that a difference was not finite or was too large.
        """

    @abstractmethod
    def add_delta(
        self,
        dtype: str,
        head: TensorElementArray,
        stored: TensorElementArray,
        scales: TensorElementArray,
        first: int,
        out: TensorElementArray,
    ) -> None:
        """Write the base model's values `head` plus the dequantized difference to `out`, as `add_quantized_delta` does."""

    def schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        return _delta_encoded_update_schema(self, weights)

    def pieces(self, update: ModelFileSchema, part: TensorElementRange) -> Iterable[TensorElementRange]:
        return split_range_at_section_boundaries(update, part) if self.padded else (part,)

    def sources(self, update: ModelFileSchema, part: TensorElementRange) -> list[TensorElementRange]:
        return [
            source
            for piece in self.pieces(update, part)
            for source in (
                [self._data_part(update, piece), self._scales_part(update, piece)]
                if _is_delta_encoded(update, piece)
                else [piece]
            )
        ]

    def read(
        self, update: ChunkedTensorReader, parts: Sequence[TensorElementRange], head: ChunkedTensorReader | None
    ) -> TensorElementArray:
        assert head is not None
        dtype, schema = parts[0].tensor.dtype, update.schema
        if not any(_is_delta_encoded(schema, piece) for part in parts for piece in self.pieces(schema, part)):
            return update.read([piece for part in parts for piece in self.pieces(schema, part)])
        head_values = as_compute_dtype(dtype, head.read(parts))
        decoded = np.empty(head_values.size, MEAN_KERNELS_BY_DTYPE[dtype][0])
        for piece, span in self._pieces_with_spans(schema, parts):
            if not _is_delta_encoded(schema, piece):
                decoded[span] = update.read([piece])
                continue
            stored, scales = (
                update.read([self._data_part(schema, piece)]),
                update.read([self._scales_part(schema, piece)]),
            )
            self._decode(piece, head_values[span], stored, scales, decoded[span])
        return decoded

    def _pieces_with_spans(
        self, update: ModelFileSchema, parts: Sequence[TensorElementRange]
    ) -> Iterator[tuple[TensorElementRange, slice]]:
        """Split the tensor ranges `parts` as the encoded update stores them, and yield each piece with its position
        among their concatenated elements.
        """
        offset = 0
        for part in parts:
            for piece in self.pieces(update, part):
                yield piece, slice(offset, offset + piece.count)
                offset += piece.count

    def _decode(
        self,
        piece: TensorElementRange,
        head: TensorElementArray,
        stored: TensorElementArray,
        scales: TensorElementArray,
        out: TensorElementArray,
    ) -> None:
        """Decode one tensor range of a quantized model update into `out`, which has the model's stored dtype."""
        dtype = piece.tensor.dtype
        values = out if out.dtype == head.dtype else np.empty(head.size, head.dtype)
        self.add_delta(dtype, head, stored, scales, piece.first, values)
        if values is not out:
            narrow(dtype, values, out)

    def encode_part(
        self, part: TensorElementRange, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorRangesWithEncodedElements, TensorElementArray]:
        decoded = np.empty(target.size, MEAN_KERNELS_BY_DTYPE[part.tensor.dtype][0])
        with np.errstate(all="ignore"):
            stored, scales = self.quantize(target, head)
            self._decode(part, head, stored, scales, decoded)
        return self._to_encoded_parts(part, stored, scales), as_compute_dtype(part.tensor.dtype, decoded)

    def _to_encoded_parts(
        self, part: TensorElementRange, stored: TensorElementArray, scales: TensorElementArray
    ) -> TensorRangesWithEncodedElements:
        if not np.isfinite(scales).all():
            raise InvalidUpdate(
                f"Tensor {part.tensor} differs too much from the latest global model to be encoded with the "
                f"update codec {self.name}.",
                "Lower the learning rate.",
            )
        data_part = TensorElementRange(part.tensor, self.byte_range(part.first, part.first)[0], stored.size)
        scale_tensor = TensorHeaderEntry(part.tensor.name + QUANTIZATION_SCALE_NAME_SUFFIX, "F32", (scales.size,), 0, 0)
        return [
            (data_part, stored),
            (TensorElementRange(scale_tensor, part.first // self.block_size, scales.size), scales),
        ]

    def _data_part(self, update: ModelFileSchema, part: TensorElementRange) -> TensorElementRange:
        first, end = self.byte_range(part.first, part.first + part.count)
        return TensorElementRange(tensors_by_name(update)[part.tensor.name], first, end - first)

    def _scales_part(self, update: ModelFileSchema, part: TensorElementRange) -> TensorElementRange:
        first = part.first // self.block_size
        last = -(-(part.first + part.count) // self.block_size)
        return TensorElementRange(
            tensors_by_name(update)[part.tensor.name + QUANTIZATION_SCALE_NAME_SUFFIX], first, last - first
        )


def _is_delta_encoded(update: ModelFileSchema, part: TensorElementRange) -> bool:
    """Return whether a model update stores the tensor range `part` as a quantized difference rather than verbatim."""
    return part.tensor.dtype in FLOATS and tensors_by_name(update)[part.tensor.name].dtype in ("I8", "U8")


@lru_cache(maxsize=8)
def _delta_encoded_update_schema(codec: DeltaCodec, weights: ModelFileSchema) -> ModelFileSchema:
    quantized = codec.quantized_names(weights)

    def encode_entries(tensor: TensorHeaderEntry, name: str, shape: tuple[int, ...]) -> list[TensorSpec]:
        if tensor.dtype not in FLOATS or tensor.name not in quantized:
            return [(name, tensor.dtype, shape)]
        if name + QUANTIZATION_SCALE_NAME_SUFFIX in tensors_by_name(weights) and not codec.padded:
            raise SchemaMismatch(
                f"The model has a tensor named {name + QUANTIZATION_SCALE_NAME_SUFFIX!r}, but the update codec "
                f"{codec.name} reserves that name for quantization scales.",
                "Rename the tensor, or select another codec with the merge rule's `wire` parameter.",
            )
        count = prod(shape)
        return [
            (name, codec.dtype, codec.encoded_shape(shape, count)),
            (name + QUANTIZATION_SCALE_NAME_SUFFIX, "F32", (-(-count // codec.block_size),)),
        ]

    if codec.padded:
        return chunk_aligned_update_schema(weights, encode_entries)
    return canonical_model_file_schema(
        entry for tensor in weights.tensors for entry in encode_entries(tensor, tensor.name, tensor.shape)
    )


SPARSE_BLOCK_SIDE_LENGTH = 32
"""The number of rows, and of columns, in a block of the sparse codec."""
_SPARSE_MAGNITUDE_LEVELS = np.array([1, 0.5, 0.25, 0], np.float32)
_SPARSE_SCALE_FACTOR_BY_BYTE = np.concatenate(
    [
        np.repeat(_SPARSE_MAGNITUDE_LEVELS, SPARSE_BLOCK_SIDE_LENGTH),
        np.repeat(-_SPARSE_MAGNITUDE_LEVELS, SPARSE_BLOCK_SIDE_LENGTH),
    ]
)
"""The signed multiple of the scale that each byte value of the sparse codec encodes."""


class SparseCodec(DeltaCodec):
    """The update codec `sparse`, which keeps only the largest change among each 32 elements, in one byte.

    An update has 0.9% of the size of float32 weights. A block has 1,024 elements in 32 rows, and the last block is
    padded with zeros. Each column is one byte: bits 0 to 4 are the row of the largest difference from the latest merged
    model, bits 5 and 6 are its magnitude (the nearest of 1, 1/2, 1/4 or 0 times the scale), and bit 7 is set if it is
    negative. The scale is the largest difference in the block.
    """

    block_size = SPARSE_BLOCK_SIDE_LENGTH * SPARSE_BLOCK_SIDE_LENGTH
    dtype = "U8"
    waits = True
    down = "int4"

    def __init__(self, name: str, *, padded: bool = False) -> None:
        self.name, self.padded = name, padded

    def byte_range(self, first: int, end: int) -> tuple[int, int]:
        return first // self.block_size * SPARSE_BLOCK_SIDE_LENGTH, -(
            -end // self.block_size
        ) * SPARSE_BLOCK_SIDE_LENGTH

    def quantize(
        self, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorElementArray, TensorElementArray]:
        blocks = reshape_to_padded_blocks(target - head, self.block_size).reshape(
            -1, SPARSE_BLOCK_SIDE_LENGTH, SPARSE_BLOCK_SIDE_LENGTH
        )
        rows = np.abs(blocks).argmax(axis=1)[:, None]
        largest = np.take_along_axis(blocks, rows, axis=1)
        magnitudes = np.abs(largest)
        scales = magnitudes.max(axis=2)
        magnitudes /= np.where(scales > 0, scales, np.float32(1))[:, None]
        magnitude_codes = sum((magnitudes < bound).astype(np.uint8) for bound in (0.75, 0.375, 0.125))
        encoded = (
            (rows + SPARSE_BLOCK_SIDE_LENGTH * magnitude_codes + 4 * SPARSE_BLOCK_SIDE_LENGTH * (largest < 0))
            .astype(np.uint8)
            .reshape(-1)
        )
        return encoded, scales.reshape(-1)

    def add_delta(
        self,
        dtype: str,
        head: TensorElementArray,
        stored: TensorElementArray,
        scales: TensorElementArray,
        first: int,
        out: TensorElementArray,
    ) -> None:
        blocks = np.zeros(
            (stored.size // SPARSE_BLOCK_SIDE_LENGTH, SPARSE_BLOCK_SIDE_LENGTH, SPARSE_BLOCK_SIDE_LENGTH), np.float32
        )
        columns = stored.reshape(-1, 1, SPARSE_BLOCK_SIDE_LENGTH)
        np.put_along_axis(
            blocks, (columns % SPARSE_BLOCK_SIDE_LENGTH).astype(np.intp), _SPARSE_SCALE_FACTOR_BY_BYTE[columns], axis=1
        )
        span = slice(first % self.block_size, first % self.block_size + out.size)
        add_scaled_delta(dtype, head, blocks.reshape(-1)[span], np.repeat(scales, self.block_size)[span], out)


class TopKCodec(DeltaCodec):
    """The update codec `topk`, which keeps the 128 largest changes among each 4,096 elements, with 3-bit values.

    An update has 1% of the size of float32 weights (see `swarmp2p.ml.merge.top_k`). Selection within blocks and a
    decaying residual follow SparseLoCo (arXiv:2508.15706).
    """

    name = "topk"
    block_size = TOP_K_BLOCK_ELEMENTS
    dtype = "U8"
    waits = True
    padded = True
    down = "sparse"
    residual_decay = 0.95
    """The factor by which a postponed change shrinks in each round, so that outdated changes do not overshoot."""

    def byte_range(self, first: int, end: int) -> tuple[int, int]:
        return first // self.block_size * TOP_K_BLOCK_BYTES, -(-end // self.block_size) * TOP_K_BLOCK_BYTES

    def quantize(
        self, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorElementArray, TensorElementArray]:
        return encode_top_k(target - head)

    def add_delta(
        self,
        dtype: str,
        head: TensorElementArray,
        stored: TensorElementArray,
        scales: TensorElementArray,
        first: int,
        out: TensorElementArray,
    ) -> None:
        add_delta_within_limits(dtype, head, decode_top_k(stored, scales)[first % self.block_size :][: out.size], out)

    def _encode_with_feedback(
        self,
        part: TensorElementRange,
        weights: TensorElementArray,
        head: TensorElementArray,
        previous_residual: TensorElementArray | None,
        *,
        again: bool,
    ) -> tuple[TensorRangesWithEncodedElements, TensorElementArray]:
        if previous_residual is not None:
            previous_residual = previous_residual * previous_residual.dtype.type(self.residual_decay)
        return super()._encode_with_feedback(part, weights, head, previous_residual, again=again)


class QuantizedCodec(DeltaCodec):
    """The update codecs `int8` and `int4`, which quantize differences from the latest merged model h with one scale per
    256 elements.

    A value is decoded as h + q s, where s = max|x - h| / q_max over the block and q = round((x - h) / s), with ties to
    even. |q| is at most q_max, which is 127 or 7. An update has a quarter or an eighth of the size of float32 weights,
    plus 4 bytes per scale, which adds 1.6% to an `int8` update and 3.1% to an `int4` update.

    The current `int8` has curved steps (see `quantization`), and quantizes only large tensors. Its first version quantizes
    all float tensors, including non-trainable ones.
    """

    block_size = ELEMENTS_PER_SCALE_FACTOR

    def __init__(self, name: str, form: StepFormat, *, trained_only: bool = True, padded: bool = False) -> None:
        self.name = name
        self.padded = padded
        self.down = next(down for down, steps in MERGED_MODEL_STEPS_BY_CODEC.items() if steps == form)
        self.dtype = "I8" if form.bits == 8 else "U8"
        self._form = form
        self._trained_only = trained_only

    def quantized_names(self, weights: ModelFileSchema) -> Collection[str]:
        if self._form.is_curved:
            return large_trained_tensor_names(weights)
        return super().quantized_names(weights) if self._trained_only else tensors_by_name(weights)

    def encoded_shape(self, shape: tuple[int, ...], count: int) -> tuple[int, ...]:
        return shape if self._form.bits == 8 else super().encoded_shape(shape, count)

    def byte_range(self, first: int, end: int) -> tuple[int, int]:
        return first * self._form.bits // 8, -(-end * self._form.bits // 8)

    def quantize(
        self, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorElementArray, TensorElementArray]:
        return quantize_delta(target, head, self._form)

    def add_delta(
        self,
        dtype: str,
        head: TensorElementArray,
        stored: TensorElementArray,
        scales: TensorElementArray,
        first: int,
        out: TensorElementArray,
    ) -> None:
        add_quantized_delta(dtype, head, stored, scales, self._form, first, out)

    def _encode_with_feedback(
        self,
        part: TensorElementRange,
        weights: TensorElementArray,
        head: TensorElementArray,
        previous_residual: TensorElementArray | None,
        *,
        again: bool,
    ) -> tuple[TensorRangesWithEncodedElements, TensorElementArray]:
        if not c_kernels_support_dtype(part.tensor.dtype):
            return super()._encode_with_feedback(part, weights, head, previous_residual, again=again)
        stored, scales, remainder = quantize_with_residual(weights, previous_residual, head, self._form)
        return self._to_encoded_parts(part, stored, scales), remainder

    def mean(
        self,
        updates: Sequence[ChunkedTensorReader],
        parts: Sequence[TensorElementRange],
        head: ChunkedTensorReader,
        weights: Sequence[int],
        out: TensorElementArray,
    ) -> bool:
        if not c_kernels_support_dtype(parts[0].tensor.dtype):
            return False
        schema, head_values = updates[0].schema, head.read(parts)
        for piece, span in self._pieces_with_spans(schema, parts):
            if not _is_delta_encoded(schema, piece):
                MEAN_KERNELS_BY_DTYPE["F32"][1]([update.read([piece]) for update in updates], weights, out[span])
                continue
            locations = (
                tensor_byte_ranges(schema, [self._data_part(schema, piece)]),
                tensor_byte_ranges(schema, [self._scales_part(schema, piece)]),
            )
            stored, scales = ([update.read_bytes(ranges) for update in updates] for ranges in locations)
            weighted_mean_of_quantized_updates(
                head_values[span], stored, scales, shares(weights), self._form, piece.first, out[span]
            )
        return True


UPDATE_CODECS_BY_NAME: Mapping[str, Wire] = {
    wire.name: wire
    for wire in (
        UncompressedWeightsCodec(),
        HalfPrecisionCodec("bf16", "BF16"),
        HalfPrecisionCodec("f16", "F16"),
        QuantizedCodec("int8", INT8_STEPS, trained_only=False),
        QuantizedCodec("int8.2", INT8_STEPS),
        QuantizedCodec("int4", INT4_STEPS),
        SparseCodec("sparse"),
        QuantizedCodec("int8.3", INT8_STEPS, padded=True),
        QuantizedCodec("int4.2", INT4_STEPS, padded=True),
        SparseCodec("sparse.2", padded=True),
        TopKCodec(),
        QuantizedCodec("int8.4", CURVED_STEPS, padded=True),
    )
}
"""The codecs whose updates can be decoded individually, by the value of the rule parameter `wire`.

From the second version on, a codec's name ends with a dot and its version number.
"""


def latest_codec_version(name: str) -> str:
    """Return the name of the latest version of the codec that has the unversioned `name`."""
    return [name, *(candidate for candidate in UPDATE_CODECS_BY_NAME if candidate.startswith(f"{name}."))][-1]
