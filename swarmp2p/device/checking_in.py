"""`check_in`, the one call of a light device or a reader."""

import hashlib
import json
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from safetensors.numpy import load

from swarmp2p.common.file_names import DEVICE_MODEL_FILE, DEVICE_START_FILE
from swarmp2p.common.user_code import call_user_code, shares_statistics
from swarmp2p.core.errors import ConfigError, InvalidUpdate, PeerUnreachable, SchemaMismatch
from swarmp2p.device.client import DeviceClient
from swarmp2p.device.differences import Arrays, as_arrays, encode_difference, flatten
from swarmp2p.device.home import DeviceHome, read_device_ticket
from swarmp2p.device.protocol import (
    DEFAULT_RETURN_SECONDS,
    MAX_NAMES_LENGTH,
    MIN_ROWS,
    MODEL_ROUTE,
    NAME_KEYS,
    START_ROUTE,
)

if TYPE_CHECKING:
    from swarmp2p.peer.learner import Learner

MAX_RETURN_SECONDS = 7 * 86_400


@dataclass(frozen=True, slots=True)
class CheckIn:
    """The result of `check_in`.

    Attributes:
        path: The downloaded model's safetensors file, which the next check-in replaces.
        has_uploaded: Whether a gateway has stored the result of this check-in's training.
        cid: The merged model's CID. Like the next two, it is None for a check-in with a learner.
        training_round: The round that has produced the model.
        release: The name of the model's release, if one was asked for.
        return_after: The seconds after which the swarm would like the next check-in.
        has_ended: Whether the swarm has stopped. The learner has then not trained.
    """

    path: Path
    has_uploaded: bool = False
    cid: str | None = None
    training_round: int | None = None
    release: str | None = None
    return_after: int = DEFAULT_RETURN_SECONDS
    has_ended: bool = False

    def load_weights(self) -> dict[str, np.ndarray]:
        """Read the downloaded model.

        Returns:
            NumPy arrays by name. A ready-made learner refuses them if its columns, classes or vocabulary differ.
        """
        data = self.path.read_bytes()
        weights = load(data)
        header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        return _with_metadata(weights, header.get("__metadata__"))


def _with_metadata(weights: dict[str, Any], metadata: Mapping[str, str] | None) -> dict[str, Any]:
    """Attach a file's metadata in the form of `with_saved_description`, which the small package lacks."""
    if not metadata:
        return weights
    described = OrderedDict(weights)
    vars(described)["metadata"] = metadata
    return described


def check_in(
    ticket: str | None = None, *, home: str | Path, learner: "Learner | None" = None, which: str | None = None
) -> CheckIn:
    """Download the swarm's model, and with a learner, train it and upload the difference to a gateway.

    The call blocks, and no connection stays open during or after the training. A transfer that has broken off resumes at
    the next call. The learner ends with the swarm's weights, so it is ready to predict.

    Args:
        ticket: The result of the founder's `device_ticket` or `reader_ticket`. Only the first check-in needs it.
        home: The directory in which the device keeps its key and its model.
        learner: A `Learner` whose `weight` is its number of rows. With fewer than ten, it only receives the model.
        which: Without a learner, "best", "latest", "release" for the newest release, or a release's name.

    Returns:
        The model, and whether an upload was stored.

    Raises:
        PeerUnreachable: If no member answers, or none has the model yet. Try again later.
        InvitationRefused: If the ticket has expired, is revoked, belongs to another device, or does not allow training.
        SchemaMismatch: If the learner does not fit the swarm's model.
        LearnerFailed: If the learner raises an exception, which is then the `__cause__`.

    Example:
        ```python
        swarmp2p.check_in(ticket, home="state", learner=learner)
        ```
    """
    if learner is not None and which is not None:
        raise ConfigError(
            "A device always trains the newest model.", "Omit `which`, or omit `learner` to only download."
        )
    if not isinstance(which, str | None):
        raise ConfigError(
            f"Invalid value for `which`: {which!r:.60}.", 'Pass "best", "latest" or the name of a release.'
        )
    if not isinstance(ticket, str | None):
        raise ConfigError(f"Invalid value for `ticket`: it is a {type(ticket).__name__}.", "Pass the ticket's text.")
    fields = None if ticket is None else read_device_ticket(ticket)
    with closing(DeviceHome(Path(home).expanduser().absolute(), fields)) as state:
        client = DeviceClient(state)
        if learner is not None:
            return _train(client, learner, state.path / DEVICE_START_FILE)
        path = state.path / DEVICE_MODEL_FILE
        head = client.download(MODEL_ROUTE, path, which=which or "").head
        return replace(
            _describe(path, head),
            cid=head.get("cid"),
            training_round=head.get("training_round"),
            release=head.get("release"),
        )


def _describe(path: Path, answer: Mapping[str, Any]) -> CheckIn:
    seconds = answer.get("return_after")
    seconds = min(max(seconds, 1), MAX_RETURN_SECONDS) if isinstance(seconds, int) else DEFAULT_RETURN_SECONDS
    return CheckIn(path, return_after=seconds, has_ended=answer.get("has_ended") is True)


def _train(client: DeviceClient, learner: "Learner", path: Path) -> CheckIn:
    if shares_statistics(learner):
        raise ConfigError(
            f"A light device cannot run a {type(learner).__name__}, because a gateway would distort its sums and counts.",
            "Run this learner on a full peer, or use a model that is trained in batches.",
        )
    call_user_code(lambda: _count_rows(learner))
    client.upload()

    def accept(file: Path) -> None:
        model = CheckIn(file).load_weights()
        _require_names_of_other_devices(client, learner, model)
        _load_into(learner, model)

    description = client.download(START_ROUTE, path, accept)
    result = _describe(path, description.head)
    if result.has_ended:  # The final model may be an earlier and better one than the last.
        final = path.with_name(DEVICE_MODEL_FILE)
        try:
            client.download(MODEL_ROUTE, final, accept, which="")
        except PeerUnreachable as error:
            problem = f"The training has ended, but this device lacks the final model. {error.args[0]}"
            raise PeerUnreachable(problem, error.hint) from None
        return replace(result, path=final)
    rows = call_user_code(lambda: _count_rows(learner))  # The model may decide which rows are usable.
    if rows < MIN_ROWS:
        return result
    start = result.load_weights()
    interval = description.get("interval", int)
    try:
        call_user_code(lambda: learner.train(interval))
        trained = flatten(as_arrays(_read_weights(learner)))
    finally:
        _load_into(learner, start)
    if not np.isfinite(trained).all():
        raise InvalidUpdate(
            "Training has produced weights that are not finite, so nothing was uploaded.",
            "Check the data for missing or infinite values, or lower the learning rate.",
        )
    client.keep_difference(encode_difference(trained, flatten(start)), description.get("id", str), rows)
    return replace(result, has_uploaded=client.upload())


def _count_rows(learner: Any) -> int:
    """Read the learner's `weight`, which is optional for a peer, but required here."""
    hint = "Give the learner an attribute `weight` with the number of rows that it trains on."
    try:
        weight = learner.weight
    except AttributeError as error:
        raise ConfigError("A light device's learner needs a `weight`.", hint) from error
    rows = weight() if callable(weight) else weight
    if not isinstance(rows, Real) or not 0 <= float(rows) < 2**32:
        raise ConfigError(f"The learner's `weight` is {rows!r:.60}, which is not a number of rows.", hint)
    return int(float(rows))


def _read_weights(learner: "Learner") -> Mapping[str, Any]:
    weights = call_user_code(learner.get_weights)
    if not isinstance(weights, Mapping):
        raise ConfigError(
            f"The learner's get_weights() has returned a {type(weights).__name__}.",
            "On a light device, return a dictionary of NumPy arrays or PyTorch tensors.",
        )
    return weights


def _require_names_of_other_devices(client: DeviceClient, learner: "Learner", model: Arrays) -> None:
    """Compare the classes, columns and vocabulary that `model` does not record with those of the first device."""
    own = _read_weights(learner)
    if not hasattr(own, "require_same_meaning"):
        return
    described = getattr(own, "metadata", {})
    unrecorded = [key for key in NAME_KEYS if key not in getattr(model, "metadata", ())]
    names = {key: _shorten(described[key]) for key in unrecorded if key in described}
    if not names:
        return
    first = client.exchange_names(names)
    differing = {key: first[key] for key in unrecorded if key in first and first[key] != names.get(key)}
    try:
        own.require_same_meaning(_with_metadata({}, differing))
    except SchemaMismatch as error:
        raise SchemaMismatch(
            f"{error.args[0]} The initial model records no names, so the first device's count as the swarm's.",
            f"{error.hint} If that device is the wrong one, revoke it.",
        ) from None


def _shorten(names: str) -> str:
    """Replace a list that is too long for a request with a list of only its hash."""
    return names if len(names) <= MAX_NAMES_LENGTH else json.dumps([hashlib.sha256(names.encode()).hexdigest()])


def _load_into(learner: "Learner", model: Arrays) -> None:
    """Give the learner a copy of `model`, in the form of its own weights."""
    own = _read_weights(learner)
    if require_same_meaning := getattr(own, "require_same_meaning", None):
        require_same_meaning(model)
    for name in sorted(own.keys() | model.keys()):
        local, shared = (
            f"the shape {tuple(np.shape(each[name]))}" if name in each else "no such tensor" for each in (own, model)
        )
        if local != shared:
            raise SchemaMismatch(
                f"The learner does not fit the swarm's model. For {name!r:.80}, it has {local}, and the model {shared}.",
                "Use the model of the gateways on this device.",
            )
    copy = {name: getattr(own[name], "new_tensor", np.array)(values) for name, values in model.items()}
    call_user_code(lambda: learner.set_weights(_with_metadata(copy, getattr(model, "metadata", None))))
