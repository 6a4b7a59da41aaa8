"""The argument `extra_state`, with which fitted state from outside a model, such as a normalizer, is merged with it.

The user's objects are searched anew at each merge, because many of them replace their arrays.
`swarmp2p.ml.extra_state` describes the tensors.
"""

import math
from collections.abc import Callable, Mapping, MutableMapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from swarmp2p.adapters.tensor_selection import require_matching_shapes
from swarmp2p.common.files import expand_user
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.extra_state import (
    FITTED_TENSOR,
    MAX_NUMBERS,
    STATE_FILE,
    Arrays,
    add_state_tensors,
    compare_paces,
    decode_state,
    encode_state,
    find_counts,
    find_state_tensors,
    is_mean,
    is_moment,
)
from swarmp2p.ml.merge.weights_description import (
    EXTRA_STATE_METADATA_KEY,
    WeightsWithMetadata,
    get_metadata,
    with_saved_description,
)
from swarmp2p.peer.files.saved_models import load_weights

_EXAMPLES = 'such as extra_state={"mean": mean, "std": std} or extra_state={"observations": env.obs_rms}'


class _Slot(NamedTuple):
    """An entry of a dict, or an attribute of an object, that holds an array or a number."""

    name: str
    entries: Mapping[Any, Any]
    key: Any


def _is_numeric(value: Any) -> bool:
    if isinstance(value, int | float):
        return not isinstance(value, bool)
    has_shape = hasattr(value, "shape") and not isinstance(value, type)
    return has_shape and any(kind in str(getattr(value, "dtype", "")) for kind in ("float", "int"))


def _list_entries(holder: Any) -> Mapping[Any, Any]:
    """Return the live entries of a dict, the tensors of a PyTorch module, or the attributes of any other object."""
    if isinstance(holder, Mapping):
        return holder
    entries: Mapping[Any, Any] = (
        holder.state_dict() if hasattr(holder, "named_buffers") else getattr(holder, "__dict__", {})
    )
    return entries


def _find_slots(holder: Any, path: str = "") -> list[_Slot]:
    entries = _list_entries(holder)
    subject = f"`extra_state`'s {path.removesuffix('.')!r}" if path else "`extra_state`"
    subject += f" is a {type(holder).__name__}"
    is_dict = isinstance(holder, Mapping)
    slots = []
    if not is_dict:
        _require_only_moments(entries, subject)
    for key, value in entries.items():
        if _is_numeric(value):
            slots.append(_Slot(f"{path}{key}", entries, key))
        elif is_dict and not (path and isinstance(value, str | bool | None)):  # `vars` includes an object's settings.
            slots += _find_slots(value, f"{path}{key}.")
    if not slots:
        raise ConfigError(f"{subject} that holds no arrays.", f"Pass arrays or fitted objects by name, {_EXAMPLES}.")
    return slots


def _require_only_moments(attributes: Mapping[str, Any], subject: str) -> None:
    """Refuse an object with other arrays than moments. They may be one person's values, such as the last observation."""
    for key, value in attributes.items():
        if any(is_mean(str(name)) and _is_numeric(each) for name, each in _list_entries(value).items()):
            raise ConfigError(
                f"{subject}, whose statistics are inside its attribute `{key}`.",
                f"Pass the object that has the mean and the variance as its own attributes, {_EXAMPLES}, or a "
                "fitted StandardScaler.",
            )
    for key, value in attributes.items():
        if _is_numeric(value) and np.shape(value) and not is_moment(key.rpartition(".")[2]):
            raise ConfigError(
                f"{subject}, whose array `{key}` is not named like a mean or a variance, and may reveal single rows.",
                "Standardize with a mean and a variance. If its arrays may be sent and averaged, pass them by name, or "
                'all of them as {"name": vars(the_object)}.',
            )


def _read_slot(slot: _Slot) -> Any:
    value = slot.entries[slot.key]
    return np.array(value.detach().cpu().double().numpy() if hasattr(value, "detach") else value, np.float64)


def _write_slot(slot: _Slot, values: Any) -> None:
    """Give a slot new values in its own type, in place if it allows that."""
    current = slot.entries[slot.key]
    values = np.reshape(values, np.shape(current))
    replacement: Any
    if not hasattr(current, "dtype"):
        number = float(values)  # An integer may only be the first value of a mean.
        replacement = round(number) if isinstance(current, int) and math.isclose(number, round(number)) else number
    else:
        if "int" in str(current.dtype):
            values = np.rint(values)
        if hasattr(current, "detach"):  # PyTorch
            current.detach().copy_(current.new_tensor(values))
            return
        if hasattr(current, "assign"):  # Keras and TensorFlow
            current.assign(values)
            return
        values = np.asarray(values).astype(current.dtype)
        if hasattr(current, "iloc") or (isinstance(current, np.ndarray) and current.flags.writeable):
            current[slice(None) if values.ndim else ()] = values
            return
        is_numpy = isinstance(current, np.ndarray | np.generic)
        replacement = values[()] if is_numpy else current.__array_namespace__().asarray(values)
    if not isinstance(slot.entries, MutableMapping):
        raise ConfigError(f"Cannot change {slot.name!r} in `extra_state`.", "Pass it in a dict.")
    slot.entries[slot.key] = replacement


class ExtraState:
    """The part of a callback or learner that adds the argument `extra_state` to its weights. With None, it does nothing.

    Args:
        holder: Arrays or objects by name, or one object.
        report_rows: A function that tells whether the site has enough rows to disclose statistics of them.
    """

    def __init__(self, holder: Any = None, report_rows: Callable[[], RowReport] | None = None) -> None:
        self._holder = holder
        self.report_rows = None if holder is None else report_rows  # A cycle would keep a learner in memory.
        self.write: Callable[[Arrays], object] = self.write_locally
        """The function that loads merged arrays. A distributed job replaces it with one that does so on all ranks."""
        self._own: Arrays | None = None
        """The site's state before it loaded any model."""
        self._received: Arrays | None = None
        self._start: Arrays | None = None
        """The state with which training began, or None if a model has been loaded since."""
        self._paces: Arrays = {}
        self._count_factors: Arrays = {}

    def __bool__(self) -> bool:
        return self._holder is not None

    def refuse_privacy_budget(self, budget: object) -> None:
        """Raise `ConfigError` if there is state, which would be sent without noise, and a privacy `budget`."""
        if self and budget is not None:
            raise ConfigError(
                "`extra_state` cannot be combined with a privacy budget, because it is sent without noise.",
                "Preprocess with fixed constants that all sites agree on, and omit `extra_state`.",
            )

    def _read(self) -> Arrays:
        state = {slot.name: _read_slot(slot) for slot in _find_slots(self._holder)}
        if (size := sum(values.size for values in state.values())) > MAX_NUMBERS:
            raise ConfigError(
                f"`extra_state` has {size:,} numbers, but at most {MAX_NUMBERS:,} fit into an export.",
                "Make the large arrays a part of the model.",
            )
        return state

    def write_locally(self, state: Arrays) -> None:
        """Load arrays into the user's objects."""
        slots = _find_slots(self._holder)
        require_matching_shapes({slot.name: slot.entries[slot.key] for slot in slots}, state)
        for slot in slots:
            _write_slot(slot, state[slot.name])

    def _list_tensors(self) -> Arrays:
        if self._received is None:
            tensors = encode_state(self._read())
            # A founder that sits out still writes the initial model.
            is_secret = self.report_rows is not None and self.report_rows().explain_small_site()
            return {name: np.zeros_like(values) for name, values in tensors.items()} if is_secret else tensors
        if self._start is None:
            return {name: values.copy() for name, values in self._received.items()}
        state = self._read()
        self._paces = {name: np.maximum(state[name] - self._start[name], 0) for name in find_counts(state)}
        state |= {name: state[name] / factor for name, factor in self._count_factors.items()}
        return encode_state(state, decode_state(self._received), self._paces)

    def add_to(self, weights: Any, convert: Callable[[Any], Any] = np.asarray) -> Any:
        """Return a model's weights together with the state's tensors, which `convert` turns into the model's kind."""
        if not self:
            return weights
        combined = WeightsWithMetadata(weights)
        combined.update({name: convert(values) for name, values in self._list_tensors().items()})
        return combined

    def add_to_file(self, path: str | Path) -> None:
        """Add the state's tensors to the file of an initial model."""
        if self:
            model = Path(path).expanduser()
            add_state_tensors(model, self._list_tensors(), model)

    def take_from(self, weights: Mapping[str, Any]) -> Mapping[str, Any]:
        """Load the state of a swarm's model, and return the model's other tensors.

        A new swarm's initial model leaves each site its own state, so that the first merge pools them.

        Raises:
            SchemaMismatch: If the weights have no state, or another one.
        """
        if not self:
            return weights
        tensors = _require_state_tensors(weights)
        if self._own is None:
            self._own = self._read()
        self.write(decode_state(tensors) if tensors[FITTED_TENSOR].any() else self._own)
        self._received = tensors
        self._start = None
        others = {name: values for name, values in weights.items() if name not in tensors}
        metadata = {key: text for key, text in get_metadata(weights).items() if key != EXTRA_STATE_METADATA_KEY}
        return with_saved_description(others, metadata)

    def before_training(self) -> None:
        """Prepare for the first batch after a model was loaded. Further calls do nothing."""
        if self._received is None or self._start is not None:
            return
        state = self._read()
        self._count_factors = compare_paces(self._paces, self._received)
        if self._count_factors:
            self.write(state | {name: state[name] * factor for name, factor in self._count_factors.items()})
        self._start = self._read()


NO_EXTRA_STATE = ExtraState()


def load_on_all_ranks(holder: Any, on_all_ranks: Callable[[str, Callable[[Arrays], None]], Any]) -> ExtraState:
    """Return the extra state of a distributed job. Rank 0 sends its own, and every rank loads the merged one."""
    state = ExtraState(holder)
    state.write = on_all_ranks("extra_state", state.write_locally)
    return state


def as_extra_state(argument: Any) -> ExtraState:
    """Return the owner of the argument `extra_state`, which may be a result of `load_on_all_ranks`."""
    return argument if isinstance(argument, ExtraState) else ExtraState(argument)


def _require_state_tensors(weights: Mapping[str, Any]) -> Arrays:
    tensors = find_state_tensors(weights)
    if FITTED_TENSOR not in tensors:
        raise SchemaMismatch(
            "The weights have no `extra_state`.",
            "Use the model of a swarm that was trained with it, and read its file with swarmp2p.load_weights.",
        )
    return tensors


@simplify_user_facing_errors()
def load_extra_state(extra_state: Any, source: str | Path | Mapping[str, Any]) -> None:
    """Load the state that was merged with a model, such as a normalizer, into new objects.

    Args:
        extra_state: The same structure as in training. Its objects need not be fitted. An empty dict receives every array
            under a name such as `"scaler.mean_"`.
        source: An exported file or directory, a member's home, or the result of `load_weights`.

    Raises:
        SchemaMismatch: If the model has no extra state, or `extra_state` has other arrays.
        ContentUnavailable: If `source` has no model.

    Example:
        ```python
        scaler = StandardScaler()
        swarmp2p.load_extra_state({"scaler": scaler}, "best.safetensors")
        ```
    """
    if not isinstance(source, Mapping) and (file := expand_user(source) / STATE_FILE).is_file():
        source = file
    weights = source if isinstance(source, Mapping) else load_weights(source, framework="numpy", shared_only=True)
    state = decode_state(_require_state_tensors(weights))
    for name, values in state.items():
        _create_missing_slot(extra_state, name, values)
    ExtraState(extra_state).write_locally(state)


def _create_missing_slot(holder: Any, name: str, values: Any) -> None:
    entries = _list_entries(holder)
    parent, _, rest = name.partition(".")
    if rest and parent in entries:
        _create_missing_slot(entries[parent], rest, values)
    elif isinstance(entries, MutableMapping) and _is_unfitted(entries.get(name), values):
        entries[name] = np.array(values) if np.ndim(values) else 0  # `_write_slot` keeps a whole number an integer.


def _is_unfitted(current: Any, values: Any) -> bool:
    return current is None or (isinstance(current, int | float) and np.ndim(values) > 0)
