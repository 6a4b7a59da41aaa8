"""Export of merged PyTorch models to ONNX, for inference without PyTorch."""

import copy
import itertools
import logging
import pickle
import tempfile
import warnings
import zipfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Self

import torch

from swarmp2p.adapters.torch_names import tensors_by_shared_name
from swarmp2p.adapters.torch_pretrained import describe_pretrained_model
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.adapters.torch_wrappers import unwrap_module
from swarmp2p.common.extras import install_command
from swarmp2p.common.files import require_safe_output_path
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.constant_digests import CONSTANT_DIGESTS_METADATA_KEY
from swarmp2p.ml.merge.method_tensors import is_method_tensor
from swarmp2p.ml.merge.tensors import TORCH_PICKLE_SUFFIXES, read_schema, read_weights
from swarmp2p.ml.merge.weights_description import compare_model_metadata
from swarmp2p.ml.personal_layers import describe_missing_layers, require_complete_model

_log = logging.getLogger(__name__)

REQUIRED_PACKAGES = ("onnx", "onnxscript", "onnxruntime")
ONNX_VS_TORCH_OUTPUT_TOLERANCE = 1e-3
"""The allowed difference between ONNX and PyTorch outputs, relative to the largest output or 1 if that is larger."""


def export_onnx(
    module: torch.nn.Module,
    weights: str | Path | None,
    path: str | Path,
    example_input: Any,
    *,
    dynamic_dims: Collection[int] = (0,),
) -> Path:
    """Write a model with merged weights as an ONNX file, and check that the file gives the same predictions.

    The module is not modified and may continue training. The file predicts as the module does after `module.eval()`,
    without dropout and with the running statistics of batch normalization.

    Args:
        module: The module that was trained.
        weights: A safetensors file, as written by `peer.export`, `callback.save` or `swarmp2p run --export`, or a
            complete `.pt` file from `callback.save`. Tensors that the file lacks come from `module`, with a warning
            unless they are frozen or constant. With `None`, all tensors come from `module`.
        path: The ONNX file to write.
        example_input: An input for the module, as a tensor, a tuple of tensors, or a mapping of keyword arguments.
        dynamic_dims: The input dimensions whose size may differ from the example. The default is the batch dimension.
            Use `(0, 1)` for sequences. The file is also checked at another size of each one.

    Returns:
        The path of the ONNX file.

    Raises:
        ConfigError: If a required package is missing, or the module cannot be exported faithfully.
        SchemaMismatch: If the weights belong to a different model.
    """
    if missing := [name for name in REQUIRED_PACKAGES if find_spec(name) is None]:
        raise ConfigError(
            f"ONNX export requires packages that are not installed: {', '.join(missing)}.",
            f"Install with: {install_command('onnx')}",
        )
    destination = require_safe_output_path(Path(path))
    model = _copy_for_inference(module, weights)
    example = _Inputs.from_example(example_input)
    with _suppress_exporter_warnings(), torch.no_grad():
        traced = _widen_single_entries(model, example, dynamic_dims)
        program = _export_to_onnx_program(model, traced.args, traced.kwargs, dynamic_dims)
        with tempfile.TemporaryDirectory(dir=destination.parent, prefix=".onnx-") as temp_dir:
            saved = Path(temp_dir) / destination.name
            program.save(saved)
            program.initialize_inference_session(lambda _: _open_session(saved))
            try:
                _require_same_predictions(model, program, example, traced, dynamic_dims)
            finally:
                program.release()
            # A large model's weights are in a separate file, which must be in place first.
            for file in sorted(Path(temp_dir).iterdir(), key=lambda file: file.name == destination.name):
                file.replace(destination.parent / file.name)
    return destination


def _copy_for_inference(module: torch.nn.Module, weights: str | Path | None) -> torch.nn.Module:
    """Return a CPU copy of the module in evaluation mode, with the weights from the file loaded."""
    model = copy.deepcopy(unwrap_module(module)).cpu().eval()
    for tensor in (*model.parameters(), *model.buffers()):
        tensor.data = _to_cpu(tensor.data)
    if weights is None:
        return model
    path = Path(weights).expanduser()
    # Some safetensors files have the extension of a state dict.
    is_state_dict = path.suffix in TORCH_PICKLE_SUFFIXES and zipfile.is_zipfile(path)
    try:
        if is_state_dict:
            model.load_state_dict(torch.load(path, map_location="cpu", weights_only=True))
        else:
            _load_shared_tensors(model, path)
    except (RuntimeError, pickle.UnpicklingError, ConfigError) as error:
        raise SchemaMismatch(
            f"The weights in {weights} do not match this {type(module).__name__} module: {_last_error_line(error)}",
            "Pass a module with the same architecture as the one that was trained.",
        ) from error
    return model


def _load_shared_tensors(model: torch.nn.Module, path: Path) -> None:
    require_complete_model(path, "Load the result of load_weights(HOME) into the module, and pass weights=None.")
    tensors = read_weights(path, "torch")
    metadata = read_schema(path).metadata
    shared = {name: tensor for name, tensor in tensors.items() if not is_method_tensor(name)}
    # Which layers are frozen here says nothing about the training, so only the adapter's settings are compared.
    compare_model_metadata(describe_pretrained_model(model, shared), metadata, warns_if_unknown=False)
    TorchModel(model, share=shared.__contains__).set_weights(shared)
    has_frozen_base = CONSTANT_DIGESTS_METADATA_KEY in metadata or hasattr(model, "peft_config")
    hint = (
        "The ONNX file gets the module's values for them, which may not go with this model. Pass the .pt file of "
        "callback.save(), or load the complete model into the module and pass weights=None."
    )
    if warning := describe_missing_layers(path, _list_missing_layers(model, shared, has_frozen_base)):
        _log.warning("%s %s", warning, hint)


def _list_missing_layers(model: torch.nn.Module, shared: Collection[str], has_frozen_base: bool) -> list[str]:
    """Return the names of the parameters and running statistics that training changes, and that are not `shared`."""
    # A module that is frozen as a whole, for inference, no longer shows which of its layers were trained.
    is_all_trained = not has_frozen_base and not any(each.requires_grad for each in model.parameters())
    trained = {id(each) for each in model.parameters() if each.requires_grad or is_all_trained}
    for parent in model.modules():
        for layer in parent.children():
            # A normalization layer without parameters is frozen together with the block around it.
            parameters = [*layer.parameters()] or [*parent.parameters()]
            if getattr(layer, "track_running_stats", False) and any(id(each) in trained for each in parameters):
                trained.update(map(id, layer.buffers(recurse=False)))
    tensors = tensors_by_shared_name(model)
    trained -= {id(tensors[name]) for name in shared if name in tensors}  # A file may name a tied tensor only once.
    return [name for name, tensor in tensors.items() if id(tensor) in trained and not name.endswith("batches_tracked")]


@dataclass(frozen=True)
class _Inputs:
    """The arguments of one call of a module, by position or by keyword."""

    values: Mapping[Any, Any]
    has_keywords: bool

    @classmethod
    def from_example(cls, example: Any) -> Self:
        """Convert a user's example, and move it to the CPU."""
        has_keywords = isinstance(example, Mapping)
        items = example.items() if has_keywords else enumerate(example if isinstance(example, tuple) else (example,))
        return cls({key: _to_cpu(value) for key, value in items}, has_keywords)

    @property
    def args(self) -> tuple[Any, ...]:
        return () if self.has_keywords else tuple(self.values.values())

    @property
    def kwargs(self) -> dict[str, Any]:
        return dict(self.values) if self.has_keywords else {}

    def group_by_size(self, dim: int) -> dict[int, list[Any]]:
        """Return the keys of the tensors that have the dimension `dim`, by its size."""
        groups: dict[int, list[Any]] = {}
        for key, value in self.values.items():
            if isinstance(value, torch.Tensor) and dim < value.ndim and value.shape[dim]:
                groups.setdefault(value.shape[dim], []).append(key)
        return groups

    def resize(self, keys: Collection[Any], dim: int, size: int) -> Self:
        """Return the inputs with some tensors cut or repeated along `dim`."""
        resized = {
            key: self.values[key].index_select(dim, torch.arange(size) % self.values[key].shape[dim]) for key in keys
        }
        return replace(self, values={**self.values, **resized})


def _find_other_size(
    model: torch.nn.Module, inputs: _Inputs, keys: Sequence[Any], dim: int, size: int
) -> _Inputs | None:
    """Return inputs that the module accepts, in which `dim` has another `size` for all tensors `keys` or for one of them.

    There are none if the module itself fixes the dimension, as it does for the columns of a table.
    """
    groups = [keys, *([key] for key in keys)] if len(keys) > 1 else [keys]
    other_sizes = (size + 1, 2 * size, size - 1) if size > 1 else (2,)  # Some models need multiples, or have a maximum.
    for group, other in itertools.product(groups, other_sizes):
        with suppress(Exception):  # The module is the user's code, which may refuse a shape with any error.
            resized = inputs.resize(group, dim, other)
            model(*resized.args, **resized.kwargs)
            return resized
    return None


def _widen_single_entries(model: torch.nn.Module, inputs: _Inputs, dynamic_dims: Collection[int]) -> _Inputs:
    """Repeat the inputs along each variable dimension of size 1, which PyTorch might otherwise take for a constant."""
    for dim in dynamic_dims:
        if keys := inputs.group_by_size(dim).get(1):
            inputs = _find_other_size(model, inputs, keys, dim, 1) or inputs
    return inputs


def _open_session(path: Path) -> Any:
    import onnxruntime  # type: ignore[import-untyped]

    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4  # A failure is reported as an exception.
    return onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"])


def _require_same_predictions(
    model: torch.nn.Module,
    program: torch.onnx.ONNXProgram,
    example: _Inputs,
    traced: _Inputs,
    dynamic_dims: Collection[int],
) -> None:
    """Compare the file with the module on the traced inputs, on the user's example, and at other sizes."""
    _compare_outputs(model, program, traced)
    variants = [] if example is traced else [example]
    for dim in dynamic_dims:
        others = (_find_other_size(model, traced, keys, dim, size) for size, keys in traced.group_by_size(dim).items())
        variants.extend(filter(None, others))
    for inputs in variants:
        try:
            _compare_outputs(model, program, inputs)
        except Exception as error:  # ONNX Runtime's errors have no common base class.
            shapes = [[*value.shape] for value in inputs.values.values() if isinstance(value, torch.Tensor)]
            raise ConfigError(
                f"The exported ONNX model does not predict like the PyTorch model for inputs with the shapes {shapes}: "
                f"{_last_error_line(error.args[0] if error.args else error):.300}",
                "Let forward() use a size only as in x.shape[0], without len(), int(), loops or conditions. For a file "
                "that takes only the example's size, leave that dimension out of `dynamic_dims`, as in dynamic_dims=().",
            ) from error


def _to_cpu(value: Any) -> Any:
    """Move a tensor to the CPU, and convert bfloat16 to float32.

    ONNX Runtime has few operators for bfloat16, and NumPy has no such dtype.
    """
    if not isinstance(value, torch.Tensor):
        return value
    return value.cpu().float() if value.dtype == torch.bfloat16 else value.cpu()


def _export_to_onnx_program(
    model: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], dynamic_dims: Collection[int]
) -> torch.onnx.ONNXProgram:
    def dynamic_shape(value: Any) -> dict[int, Any] | None:
        if not isinstance(value, torch.Tensor):
            return None
        return {dim: torch.export.Dim.AUTO for dim in dynamic_dims if dim < value.ndim}

    shapes = (
        {name: dynamic_shape(value) for name, value in kwargs.items()} if kwargs else tuple(map(dynamic_shape, args))
    )
    try:
        program = torch.onnx.export(model, args, kwargs=kwargs, dynamic_shapes=shapes, dynamo=True, verbose=False)
    except torch.onnx.OnnxExporterError as error:
        raise ConfigError(
            f"PyTorch cannot export this {type(model).__name__} module to ONNX: {_last_error_line(error.__cause__ or error)}",
            "Check whether forward() branches on tensor values, which is a common cause. If the module is inside a wrapper, "
            "such as Lightning Fabric's, pass the module itself.",
        ) from error
    assert program is not None
    return program


def _flatten_outputs(output: Any) -> list[torch.Tensor]:
    """Return the tensors in a nested model output, in the order of the ONNX file's outputs."""
    if isinstance(output, torch.Tensor):
        return [output]
    children = output.values() if isinstance(output, Mapping) else output if isinstance(output, list | tuple) else ()
    return [tensor for value in children for tensor in _flatten_outputs(value)]


def _compare_outputs(model: torch.nn.Module, program: torch.onnx.ONNXProgram, inputs: _Inputs) -> None:
    expected_outputs = _flatten_outputs(model(*inputs.args, **inputs.kwargs))
    for expected, predicted in zip(expected_outputs, program(*inputs.args, **inputs.kwargs), strict=True):
        if not expected.numel() and not predicted.numel():
            continue
        # For one row, a module that ends with squeeze() drops a dimension that the file keeps.
        difference = (expected.double() - predicted.double().reshape(expected.shape)).abs().max().item()
        if not difference <= ONNX_VS_TORCH_OUTPUT_TOLERANCE * max(1.0, expected.double().abs().max().item()):
            raise ConfigError(
                f"The exported ONNX model's outputs differ from the PyTorch model's by up to {difference:.3g}.",
                "Make sure that forward() does not draw random numbers or keep state between calls.",
            )


def _last_error_line(error: object) -> str:
    return next((line.strip() for line in reversed(str(error).splitlines()) if line.strip()), type(error).__name__)


@contextmanager
def _suppress_exporter_warnings() -> Iterator[None]:
    """Silence the ONNX exporter, which warns about unused operators and about its own code."""
    logger = logging.getLogger("torch.onnx")
    level = logger.level
    logger.setLevel(logging.ERROR)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            yield
        finally:
            logger.setLevel(level)
