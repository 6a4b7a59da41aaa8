"""Export of merged PyTorch models to ONNX, for inference without PyTorch."""

import copy
import logging
import pickle
import tempfile
import warnings
import zipfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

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
            Use `(0, 1)` for sequences.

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
    args, kwargs = _example_input_to_arguments(example_input)
    with _suppress_exporter_warnings(), torch.no_grad():
        program = _export_to_onnx_program(model, args, kwargs, dynamic_dims)
        _require_outputs_within_tolerance(_flatten_outputs(model(*args, **kwargs)), program(*args, **kwargs))
        with tempfile.TemporaryDirectory(dir=destination.parent, prefix=".onnx-") as temp_dir:
            program.save(Path(temp_dir) / destination.name)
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


def _example_input_to_arguments(example_input: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Convert an example input to positional and keyword arguments on the CPU."""
    if isinstance(example_input, Mapping):
        return (), {name: _to_cpu(value) for name, value in example_input.items()}
    inputs = example_input if isinstance(example_input, tuple) else (example_input,)
    return tuple(map(_to_cpu, inputs)), {}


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
            "Check whether forward() branches on tensor values, which is a common cause.",
        ) from error
    assert program is not None
    return program


def _flatten_outputs(output: Any) -> list[torch.Tensor]:
    """Return the tensors in a nested model output, in the order of the ONNX file's outputs."""
    if isinstance(output, torch.Tensor):
        return [output]
    children = output.values() if isinstance(output, Mapping) else output if isinstance(output, list | tuple) else ()
    return [tensor for value in children for tensor in _flatten_outputs(value)]


def _require_outputs_within_tolerance(
    expected_outputs: Collection[torch.Tensor], actual_outputs: Collection[torch.Tensor]
) -> None:
    for expected, predicted in zip(expected_outputs, actual_outputs, strict=True):
        difference = (expected.double() - predicted.double()).abs().max().item()
        if not difference <= ONNX_VS_TORCH_OUTPUT_TOLERANCE * max(1.0, expected.double().abs().max().item()):
            raise ConfigError(
                f"The exported ONNX model's outputs differ from the PyTorch model's by up to {difference:.3g}.",
                "Make sure that forward() does not draw random numbers or keep state between calls.",
            )


def _last_error_line(error: BaseException) -> str:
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
