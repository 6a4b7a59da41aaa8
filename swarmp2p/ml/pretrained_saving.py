"""The directory of a whole Transformers model, written by the library's own `save_pretrained`.

A model's tensors can have other names and shapes in memory than in a checkpoint, and those in memory change between
releases. Only the library knows how to convert them.
"""

import copy
import importlib
import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.merge.tensors import read_weights

MAX_NAMED_TENSORS = 5
MANUAL_EXPORT_HINT = (
    "Export a file instead. Build the model as in training, load the file with load_state_dict(…, strict=False), and "
    "call the model's save_pretrained()."
)


def list_tensor_names(names: Collection[str]) -> str:
    """Return the first of some names for a message."""
    listed = ", ".join(sorted(names)[:MAX_NAMED_TENSORS])
    return listed if len(names) <= MAX_NAMED_TENSORS else f"{listed} and {len(names) - MAX_NAMED_TENSORS} more"


@contextmanager
def quiet_transformers(transformers: Any) -> Iterator[None]:
    """Hide the library's progress bars and its reports on loads that the user has not asked for."""
    log = transformers.logging
    verbosity = log.get_verbosity()
    shows_progress = log.is_progress_bar_enabled()
    log.set_verbosity_error()
    if shows_progress:
        log.disable_progress_bar()
    try:
        yield
    finally:
        log.set_verbosity(verbosity)
        if shows_progress:
            log.enable_progress_bar()


def import_transformers() -> Any:
    """Return the library, or None unless it and PyTorch are installed."""
    try:
        importlib.import_module("torch")
        return importlib.import_module("transformers")
    except ImportError:
        return None


def find_model_class(transformers: Any, config: Mapping[str, Any]) -> Any:
    """Return the library's class that another site's configuration names, or None if that is the user's own class."""
    match config.get("architectures"):
        case [str(name)] if name.isidentifier():
            found = getattr(transformers, name, None)
            if isinstance(found, type) and issubclass(found, transformers.PreTrainedModel):
                model_type = getattr(getattr(found, "config_class", None), "model_type", None)
                return found if model_type == config.get("model_type") else None
    return None


def save_with_transformers(
    transformers: Any, model_class: Any, source: Path, weights: Path, destination: Path, trained_with: str
) -> None:
    """Write a model to the empty directory `destination`, and check that `from_pretrained` gets all of it back.

    Args:
        transformers: The library.
        model_class: The model's class.
        source: A directory with the model's configuration, and with `weights`.
        weights: The tensors under the names that they had in memory.
        destination: The directory to write.
        trained_with: The founder's release of Transformers, or "" if it is unknown.

    Raises:
        ConfigError: If the class cannot hold the trained tensors.
    """
    hint = MANUAL_EXPORT_HINT
    if trained_with != transformers.__version__:
        founders = (
            f"Transformers {trained_with!r:.30}" if trained_with else "the release of Transformers that trained it"
        )
        hint = f"This is Transformers {transformers.__version__}, so try {founders}. {hint}"
    try:
        with quiet_transformers(transformers):
            differing = _save_and_compare(model_class, source, weights, destination)
    except (SwarmError, OSError):
        raise
    except Exception as error:  # The configuration comes from another site, and perhaps from another release.
        raise ConfigError(f"Transformers cannot build the model: {error!r:.300}.", hint) from error
    if differing:
        raise ConfigError(
            f"{model_class.__name__}.from_pretrained() would not reproduce the trained model, because these tensors are "
            f"missing, surplus or different: {list_tensor_names(differing):.600}.",
            hint,
        )


def _save_and_compare(model_class: Any, source: Path, weights: Path, destination: Path) -> Collection[str]:
    """Save the model, and return the names of the tensors that did not survive."""
    torch = importlib.import_module("torch")
    config = model_class.config_class.from_pretrained(source)
    with torch.device("meta"):
        model = model_class(copy.deepcopy(config))
    trained: Mapping[str, Any] = read_weights(weights, "torch")
    if misfits := _find_misfits(model.state_dict(), trained):
        # Another release may have trained it under other names, but not with fewer values. They would be allocated.
        if _count_values(model.state_dict()) > _count_values(trained):
            return misfits
        converted, misfits = _load(model_class, source)
        if misfits:
            return misfits
        trained = converted
    model.load_state_dict(trained, assign=True)
    model.tie_weights()
    # A configuration may ask to tie layers that were trained apart, as those of Flan-T5 and mT5 do.
    untied = {name: trained[name] for name, tensor in model.state_dict().items() if not _is_same(tensor, trained[name])}
    model.load_state_dict(untied, strict=False, assign=True)
    if (source / "generation_config.json").exists() and model.can_generate():
        model.generation_config = type(model.generation_config).from_pretrained(source)
    model.save_pretrained(destination)
    loaded, misfits = _load(model_class, destination)
    return misfits or [name for name, tensor in loaded.items() if not _is_equal(tensor, trained[name].to(tensor.dtype))]


def _find_misfits(expected: Mapping[str, Any], given: Mapping[str, Any]) -> set[str]:
    reshaped = (name for name in expected.keys() & given.keys() if expected[name].shape != given[name].shape)
    return {*(expected.keys() ^ given.keys()), *reshaped}


def _count_values(tensors: Mapping[str, Any]) -> int:
    return sum(math.prod(tensor.shape) for tensor in tensors.values())


def _load(model_class: Any, directory: Path) -> tuple[dict[str, Any], set[str]]:
    """Load a directory as a user would, and return the state dict and the names that the library complains about."""
    model, report = model_class.from_pretrained(
        directory, dtype="auto", use_kernels=False, ignore_mismatched_sizes=True, output_loading_info=True
    )
    mismatched = (entry if isinstance(entry, str) else entry[0] for entry in report["mismatched_keys"])
    return model.state_dict(), {*report["missing_keys"], *report["unexpected_keys"], *mismatched}


def _is_same(first: Any, second: Any) -> bool:
    return first.data_ptr() == second.data_ptr() or _is_equal(first, second.to(first.dtype))


def _is_equal(first: Any, second: Any) -> bool:
    return first.shape == second.shape and bool(first.equal(second))
