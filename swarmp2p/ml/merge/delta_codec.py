"""The chunks of a merged model as quantized differences from those of an earlier model."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.chunk_layout import FileChunkBytes, SameDtypeElementRun, split_chunk_into_dtype_runs
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.quantization import ELEMENTS_PER_SCALE_FACTOR, StepFormat, add_quantized_delta, quantize_delta

QUANTIZABLE_DTYPES = ("F32", "F64")
"""The dtypes whose differences are quantized in merged models.

16-bit floats are too coarse to recover the steps from the values, and small steps would have no effect.
"""


@dataclass(frozen=True)
class ModelDeltaCodec:
    """A thread-safe codec for chunks of a model as quantized differences from the same chunks of an earlier model.

    Attributes:
        schema: The model's schema.
        bits: The bits per quantized element.
        unquantized: The names of tensors that are stored verbatim.
        is_curved: Whether a step stands for its fourth power.
    """

    schema: ModelFileSchema
    bits: int
    unquantized: frozenset[str]
    is_curved: bool = False
    padded: ClassVar[bool] = False
    """Whether encodings are largely zeros, which are worth compressing on any link."""

    @property
    def _form(self) -> StepFormat:
        return StepFormat(self.bits, self.is_curved)

    @property
    def chunks(self) -> int:
        """The number of chunks in the model file."""
        return self.schema.chunks

    def size(self, index: int) -> int:
        """Return the size of a chunk of the model, in bytes."""
        return self.schema.chunk_size(index)

    def length(self, index: int) -> int:
        """Return the size of a chunk's encoding, in bytes."""
        return sum(self._encoded_run_size(run) for run in self._runs(index))

    def encode(self, index: int, chunk: FileChunkBytes, before: FileChunkBytes) -> bytes:
        """Encode `chunk` as quantized differences from `before`, the same chunk of the earlier model.

        The encoding is exact if the chunk has passed through `round`. Otherwise it is the nearest approximation.
        """
        pieces: list[bytes | memoryview] = []
        for run in self._runs(index):
            if not self._is_quantized(run):
                pieces.append(memoryview(chunk).cast("B")[run.start : run.stop])
                continue
            with np.errstate(all="ignore"):
                pieces += self._encode_run(run, _view_chunk_elements(run, chunk), _view_chunk_elements(run, before))
        return b"".join(pieces)

    def decode(self, index: int, steps: FileChunkBytes, before: FileChunkBytes, out: memoryview) -> None:
        """Reconstruct a chunk in `out` from its `length(index)` encoded bytes and the earlier model's chunk `before`."""
        encoded, offset = memoryview(steps).cast("B"), 0
        for run in self._runs(index):
            data = encoded[offset : offset + self._encoded_run_size(run)]
            offset += len(data)
            if not self._is_quantized(run):
                out[run.start : run.stop] = data
                continue
            with np.errstate(all="ignore"):
                self._decode_run(run, data, _view_chunk_elements(run, before), _view_chunk_elements(run, out))

    def _encode_run(
        self, run: SameDtypeElementRun, new: TensorElementArray, old: TensorElementArray
    ) -> list[bytes | memoryview]:
        """Encode the difference between a quantized run's `new` and `old` elements in `_encoded_run_size(run)` bytes."""
        steps, scales = quantize_delta(new, old, self._form, coarse=True)
        return [scales.view("<u2")[1::2].tobytes(), steps.data]

    def _decode_run(
        self, run: SameDtypeElementRun, data: memoryview, old: TensorElementArray, out: TensorElementArray
    ) -> None:
        """Write a quantized run's `old` elements plus the difference that `data` encodes to `out`."""
        scale_bits = np.frombuffer(data[: 2 * self._block_count(run)], "<u2")
        scales = (scale_bits.astype(np.uint32) << np.uint32(16)).view(np.float32)
        packed = np.frombuffer(data[scale_bits.nbytes :], np.uint8)
        add_quantized_delta(str(run.dtype), old, packed, scales, self._form, 0, out)

    def round(self, index: int, merged: memoryview, before: FileChunkBytes) -> None:
        """Round the chunk `merged` in place to the nearest values that can be encoded as differences from `before`."""
        for run in filter(self._is_quantized, self._runs(index)):
            new, old = _view_chunk_elements(run, merged), _view_chunk_elements(run, before)
            with np.errstate(all="ignore"):
                add_quantized_delta(
                    str(run.dtype), old, *quantize_delta(new, old, self._form, coarse=True), self._form, 0, new
                )

    def _runs(self, index: int) -> tuple[SameDtypeElementRun, ...]:
        return split_chunk_into_dtype_runs(self.schema, index, self.unquantized)

    def _is_quantized(self, run: SameDtypeElementRun) -> bool:
        return run.dtype in QUANTIZABLE_DTYPES and run.parts[0].tensor.name not in self.unquantized

    def _block_count(self, run: SameDtypeElementRun) -> int:
        return -(-self._element_count(run) // ELEMENTS_PER_SCALE_FACTOR)

    def _element_count(self, run: SameDtypeElementRun) -> int:
        return sum(part.count for part in run.parts)

    def _encoded_run_size(self, run: SameDtypeElementRun) -> int:
        if not self._is_quantized(run):
            return run.stop - run.start
        return 2 * self._block_count(run) + -(-self._element_count(run) * self.bits // 8)


def _view_chunk_elements(run: SameDtypeElementRun, chunk: FileChunkBytes) -> TensorElementArray:
    stored = MEAN_KERNELS_BY_DTYPE[str(run.dtype)][0]
    return np.frombuffer(chunk, stored, (run.stop - run.start) // stored.itemsize, run.start)
