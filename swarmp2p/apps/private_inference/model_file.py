"""Loading of a swarm's model for private inference. The file holds only tensors, so the caller specifies their meaning."""

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np

from swarmp2p.apps.private_inference.fixed_point import (
    FixedPointModel,
    max_sequence_length,
    quantize_hmm,
    quantize_network,
)
from swarmp2p.apps.private_inference.model_info import PREDICTION_OUTPUT_KINDS, ModelInfo, PredictionOutputKind
from swarmp2p.common.files import expand_user
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.method_tensors import is_method_tensor
from swarmp2p.ml.merge.tensors import read_schema, read_weights
from swarmp2p.ml.merge.weights_description import CLASS_NAMES_METADATA_KEY, COLUMN_NAMES_METADATA_KEY
from swarmp2p.ml.tabular.scaling import FloatArray, column_means, compute_standardization_divisors

_HMM_TENSOR_NAMES = ("start", "transition", "emission")
_SCALER_TENSOR_NAMES = ("exponent", "origin", "present", "mean", "square", "first")
_SUPPORTED_MODELS_HINT = "See docs/guides/advanced/private-inference.md for the models that private inference supports."


@dataclass(frozen=True, slots=True)
class SecureInferenceModel:
    """A model that members can evaluate on secret-shared inputs, as returned by `private_model`.

    Attributes:
        offer: The description of the model that clients receive.
        plan: The model's parameters in fixed-point form.
    """

    offer: ModelInfo
    plan: FixedPointModel


@simplify_user_facing_errors()
def private_model(
    path: str | Path,
    output: PredictionOutputKind,
    *,
    activation: Literal["relu"] | None = None,
    fill_missing: bool = False,
    scaled: Sequence[str] = (),
) -> SecureInferenceModel:
    """Load an exported model for private inference. All serving members must pass the same arguments.

    Args:
        path: A safetensors file as written by `export`. It may hold a PyTorch `Linear` or a `Sequential` of them, or a
            scikit-learn linear model or MLP, each optionally preceded by the swarm's scaler. It may also hold the
            `start`, `transition` and `emission` tensors of a hidden Markov model.
        output: The output that the client learns. For a network, this is the last layer's "values" or the class
            "probabilities". For a hidden Markov model, it is the sequence's "likelihood", its last "state", or
            "likelihood+state".
        activation: The activation function between a network's layers, which the file does not record.
        fill_missing: Whether a missing value is replaced by its column's mean, as with
            `swarm_scaler(fill_missing=True)` or a `SimpleImputer`.
        scaled: The name prefixes of the scaled columns, such as "numbers__", if the scaler covers only some columns.

    Returns:
        The model, for use with `open_answerer`.

    Raises:
        ConfigError: If the model is unsupported or too large, or the arguments do not fit it.
        MalformedModel: If the file is not a valid model file.
    """
    if output not in PREDICTION_OUTPUT_KINDS:
        raise ConfigError(
            f"Invalid value for `output`: {output!r}.", f"Use one of: {', '.join(PREDICTION_OUTPUT_KINDS)}."
        )
    cid, tensors, columns, classes = _read_model_file(expand_user(path))
    is_markov = tensors.keys() == set(_HMM_TENSOR_NAMES)
    if is_markov == (output in PREDICTION_OUTPUT_KINDS[:2]):
        article, valid_outputs = (
            ("a", PREDICTION_OUTPUT_KINDS[2:]) if is_markov else ("not a", PREDICTION_OUTPUT_KINDS[:2])
        )
        raise ConfigError(
            f"{path} is {article} hidden Markov model, so it does not support the output {output!r}.",
            f"Set the output to {' or '.join(valid_outputs)}.",
        )
    plan: FixedPointModel
    info_fields: dict[str, Any]
    if is_markov:
        if activation or fill_missing or scaled:
            raise ConfigError(
                "The options --activation, --fill-missing and --scaled do not apply to a hidden Markov model.",
                "Remove these options.",
            )
        start, transition, emission = (tensors[name] for name in _HMM_TENSOR_NAMES)
        plan = quantize_hmm(start, transition, emission, likelihood="likelihood" in output, state="state" in output)
        outputs = 1 + 2 * plan.tells_likelihood + len(start) * plan.tells_state
        info_fields = {"inputs": emission.shape[1], "outputs": outputs, "longest": max_sequence_length(len(start))}
    else:
        layers, mean = _extract_neural_network(tensors, columns, activation, fill_missing, scaled)
        weights, bias = layers[-1]
        one_vs_rest = output == "probabilities" and "coef_" in tensors and len(bias) > 1
        if output == "probabilities" and len(bias) > 1 and not one_vs_rest:
            # Probabilities reveal only each score's difference from the first score, so only these differences are
            # computed.
            layers[-1] = weights[:, 1:] - weights[:, :1], bias[1:] - bias[0]
        plan = quantize_network(layers, mean, fills_missing=fill_missing)
        info_fields = {"inputs": len(mean), "outputs": len(layers[-1][1]), "one_vs_rest": one_vs_rest}
        info_fields |= {"columns": columns if len(columns) == len(mean) else (), "fills_missing": fill_missing}
    digest = hashlib.sha256(json.dumps(asdict(plan)).encode()).hexdigest()
    return SecureInferenceModel(ModelInfo(cid, digest, output, classes=classes, **info_fields), plan)


def _read_model_file(path: Path) -> tuple[str, dict[str, FloatArray], tuple[str, ...], tuple[str, ...]]:
    """Return a model file's CID, tensors, column names and class names."""
    try:
        hashed, metadata = hash_file(path), read_schema(path).metadata
        tensors = {
            name: np.array(value, np.float64)
            for name, value in read_weights(path).items()
            if not is_method_tensor(name)
        }
        if hash_file(path).digest != hashed.digest:
            raise ConfigError(
                f"The model file {path} changed while it was being read.",
                "Copy the file, and serve predictions from the copy.",
            )
    except OSError as error:
        raise ConfigError(
            f"Could not read the model file {path}: {error.strerror}.",
            "Pass the path of a model file written by `--export`.",
        ) from None
    for name, value in tensors.items():
        if not (value.size and np.isfinite(value).all()):
            raise ConfigError(
                f"The model's tensor {name} is empty, or contains NaN or infinity.", "Use the model from another round."
            )
    columns, classes = (
        tuple("".join(char if char.isprintable() else " " for char in name) for name in names or ())
        for names in (
            parse_json_string_list(metadata.get(key, ""))
            for key in (COLUMN_NAMES_METADATA_KEY, CLASS_NAMES_METADATA_KEY)
        )
    )
    return cid_text(hashed.digest, hashed.size), tensors, columns, classes


def _extract_neural_network(
    tensors: Mapping[str, FloatArray],
    columns: Sequence[str],
    activation: str | None,
    fill_missing: bool,
    scaled: Sequence[str],
) -> tuple[list[tuple[FloatArray, FloatArray]], FloatArray]:
    """Return a network's layers, with the scaler's standard deviations folded into the first, and the means to subtract."""
    remaining = dict(tensors)
    prefix = next((name.removesuffix("exponent") for name in remaining if re.fullmatch(r"(.*\.)?exponent", name)), "")
    has_scaler = all(prefix + name in remaining for name in _SCALER_TENSOR_NAMES)
    scaler = {name: remaining.pop(prefix + name) for name in _SCALER_TENSOR_NAMES} if has_scaler else {}
    layers = _extract_layers(remaining, prefix if has_scaler else "")
    if len(layers) > 1 and activation != "relu":
        raise ConfigError(
            f"The model has {len(layers)} layers, so you must specify the activation function between them. "
            f"Private inference supports only ReLU.",
            'If the model was trained with ReLU, pass --activation relu (activation="relu" in Python).',
        )
    weights, bias = layers[0]
    mean, scale = np.zeros(len(weights)), np.ones(len(weights))
    if scaler:
        scaled_indices = _standardized_column_indices(scaler["mean"].size, len(weights), columns, scaled)
        if any(scaler[name].shape != (len(scaled_indices),) for name in _SCALER_TENSOR_NAMES[:-1]):
            raise ConfigError(
                f"The tensors {prefix}… do not have the shapes of a feature scaler.", _SUPPORTED_MODELS_HINT
            )
        scaler_state = scaler | {"exponent": scaler["exponent"].astype(np.int64)}
        mean[scaled_indices], scale[scaled_indices] = (
            column_means(scaler_state),
            compute_standardization_divisors(scaler_state),
        )
    elif fill_missing or scaled:
        raise ConfigError(
            "The model has no feature scaler, which is required to impute missing values or to scale columns.",
            "Remove --fill-missing and --scaled.",
        )
    return [(weights / scale[:, None], bias), *layers[1:]], mean


def _extract_layers(tensors: dict[str, FloatArray], scaler_prefix: str) -> list[tuple[FloatArray, FloatArray]]:
    """Return each layer's weights, with shape (inputs, outputs), and biases. Raise `ConfigError` for unexpected or
    mismatched tensors.
    """
    if "coef_" in tensors:
        names = [("coef_", "intercept_")]
    elif "coefs_.0" in tensors:
        names = [
            (f"coefs_.{index}", f"intercepts_.{index}") for index in range(len(tensors)) if f"coefs_.{index}" in tensors
        ]
    else:
        names = [(f"{module}weight", f"{module}bias") for module in _linear_module_prefixes(tensors, scaler_prefix)]
    if unexpected := sorted(tensors.keys() - {name for pair in names for name in pair}):
        raise ConfigError(f"The tensor {unexpected[0]} does not belong to a linear layer.", _SUPPORTED_MODELS_HINT)
    if not names:
        raise ConfigError("The model has no linear layer.", _SUPPORTED_MODELS_HINT)
    layers: list[tuple[FloatArray, FloatArray]] = []
    for name, bias_name in names:
        weights = tensors[name] if name.startswith("coefs_.") else np.atleast_2d(tensors[name]).T
        bias = np.atleast_1d(tensors.get(bias_name, np.zeros(weights.shape[1:])))
        if weights.ndim != 2 or bias.shape != weights.shape[1:] or (layers and len(layers[-1][1]) != len(weights)):
            raise ConfigError(
                f"The shape of the tensor {name} does not match its bias or the previous layer.", _SUPPORTED_MODELS_HINT
            )
        layers.append((weights, bias))
    return layers


def _linear_module_prefixes(tensors: Mapping[str, FloatArray], scaler_prefix: str) -> list[str]:
    """Return the tensor name prefixes of a PyTorch model's linear layers, in evaluation order."""
    modules = [name.removesuffix("weight") for name in tensors if re.fullmatch(r"(.*\.)?weight", name)]
    numbered = [re.fullmatch(r"(.*\.|)(\d+)\.", module) for module in modules]
    positions = sorted((matched[1], int(matched[2])) for matched in numbered if matched)
    if len(modules) > 1 and (len(positions) < len(modules) or positions[0][0] != positions[-1][0]):
        raise ConfigError(
            f"Cannot determine the order of the layers {' and '.join(sorted(modules)[:2])}… from the model file.",
            "Define the model as a single torch.nn.Sequential.",
        )
    for parent, index in positions:
        if (parent, index + 1) in positions and all(
            tensors[f"{parent}{neighbor}.weight"].ndim == 2 for neighbor in (index, index + 1)
        ):
            raise ConfigError(
                f"There is no ReLU between the layers {parent}{index} and {parent}{index + 1}.", _SUPPORTED_MODELS_HINT
            )
        if tensors[f"{parent}{index}.weight"].ndim != 2:
            raise ConfigError(
                f"The tensor {parent}{index}.weight does not belong to a linear layer.", _SUPPORTED_MODELS_HINT
            )
        if (matched := re.fullmatch(rf"{re.escape(parent)}(\d+)\.", scaler_prefix)) and int(matched[1]) > index:
            raise ConfigError("The feature scaler must be the model's first layer.", _SUPPORTED_MODELS_HINT)
    return [f"{parent}{index}." for parent, index in positions] or modules


def _standardized_column_indices(count: int, inputs: int, columns: Sequence[str], scaled: Sequence[str]) -> list[int]:
    """Return the indices of the model's input columns that its feature scaler standardizes."""
    prefixes = (scaled,) if isinstance(scaled, str) else tuple(scaled)
    indices = [index for index, name in enumerate(columns[:inputs]) if name.startswith(prefixes)]
    indices = indices if scaled else list(range(inputs))
    if len(indices) != count:
        known_prefixes = ", ".join(dict.fromkeys(f"{name.partition('__')[0]}__" for name in columns if "__" in name))
        raise ConfigError(
            f"The feature scaler covers {count} of the model's {inputs} input "
            f"columns{f', but --scaled selects {len(indices)}' * bool(scaled)}.",
            f"Pass the name prefixes of the scaled columns with --scaled (`scaled=` in "
            f"Python).{f' Available prefixes: {known_prefixes}.' * bool(known_prefixes)}",
        )
    return indices
