"""`Gateway`, the learner of a member that combines the training of light devices."""

import json
import logging
import math
import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import numpy as np
import trio
from safetensors.numpy import save

from swarmp2p import timeouts
from swarmp2p.apps.gateway.memory import GatewayMemory, Upload
from swarmp2p.apps.gateway.optimizer import GatewayOptimizer, find_statistics
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.device.differences import as_arrays, flatten, list_float_tensors
from swarmp2p.device.protocol import (
    MIN_ROWS,
    NAMES_ROUTE,
    START_ROUTE,
    UPLOAD_ROUTE,
    DeviceRefusal,
    Message,
    parse_names,
)
from swarmp2p.ml.merge.tensors import FRAMEWORK_METADATA_KEY, detect_array_framework
from swarmp2p.ml.merge.weights_description import MODEL_DESCRIPTION_METADATA_KEYS, WeightsWithMetadata, get_metadata
from swarmp2p.ml.tabular.scaling import is_scaler_tensor
from swarmp2p.peer.devices.downloads import Download, Downloads
from swarmp2p.peer.devices.passes import DevicePass
from swarmp2p.peer.extension import Swarm, Work

_log = logging.getLogger(__name__)

MEMORY_FILE = "gateway.sqlite"
DEFAULT_MAX_BYTES = 10 * 10**9
MOVED_DEVICES_PROTOCOL = "gateway.moved-devices"
MAX_MOVED_DEVICES_BYTES = 1 << 24
REQUEST_TIMEOUT = 5.0
REFERRAL_INTERVAL = 10.0


class Gateway:
    """A learner that has no data, and instead combines the differences that light devices leave with it.

    Pass it as the `learner` of `create` or `join`. Its peer then answers `check_in` on its port. A round starts when
    enough of the fleet has reported, and at the latest an hour after an upload.

    Args:
        weights: The model as NumPy arrays or PyTorch tensors, with the names and shapes of the devices' learners. The
            founder's are the initial model. Pass a learner's `get_weights()`, so that the devices' columns, classes and
            vocabulary are compared with that learner's.
        evaluate: A function that takes NumPy arrays and returns metrics, as `Learner.evaluate` does. Without it, the latest
            model counts as the best one.
        max_bytes: The most disk space for differences, each of which takes a little over one byte per weight. At the limit,
            the gateway forgets the device that has been silent for longest.

    Raises:
        ConfigError: If the model has no float tensor, or has a scaler that has seen no rows.

    Example:
        ```python
        gateway = swarmp2p.Gateway(learner.get_weights())
        with swarmp2p.BlockingSwarmPeer.create(home="gateway", learner=gateway, members=1) as peer:
            print(peer.device_ticket("kiosk-7"))
            peer.run()
        ```
    """

    combines_updates = True
    has_stateful_evaluation = True  # The peer must not load earlier models, which devices would then receive.

    def __init__(
        self,
        weights: Mapping[str, Any],
        *,
        evaluate: Callable[[Mapping[str, np.ndarray]], Mapping[str, float] | None] | None = None,
        max_bytes: int = DEFAULT_MAX_BYTES,
    ) -> None:
        self._weights = _read_model(weights)
        self._description = _select_description(get_metadata(weights))
        if detect_array_framework(weights) == "torch":
            self._description[FRAMEWORK_METADATA_KEY] = "pt"
        self._swarm_description = self._description
        """The header that devices get. All gateways take the swarm's, because a device names a model by its file's hash."""
        if not isinstance(max_bytes, int | np.integer):
            raise ConfigError(f"Invalid value for `max_bytes`: {max_bytes!r:.60}.", "Pass an integer.")
        self._evaluate = evaluate
        self._max_bytes = int(max_bytes)
        self._optimizer = GatewayOptimizer(self._weights)
        self._stepped_rows: int | None = None
        """The rows behind the step that `_weights` include, or None until the next model has had one."""
        self._asked_round = ""
        """The round for which this gateway has last asked the others about moved devices."""
        self._next_referral = -math.inf
        self._start: Download | None = None
        self._downloads = Downloads()
        self._home: Path | None = None
        """The home of the peer that has called `extend_peer`, which also sets the next two attributes."""
        self._swarm: Swarm
        self._memory: GatewayMemory

    # The learner

    @property
    def weight(self) -> int:
        """The rows of all remembered devices, or 0 while the gateway waits for news."""
        if self._home is None:
            return 0
        if self._stepped_rows is not None:
            return max(1, self._stepped_rows)
        # A merge needs several updates, so a gateway without news takes part once another one has its update.
        takes_part = self._swarm.has_round_begun or self._memory.has_enough_news()
        return max(1, self._memory.count_rows()) if takes_part else 0

    def train(self, interval: int) -> None:
        """Take one step for each merged model, however often the peer calls this.

        Args:
            interval: Unused here. The devices train this many batches.
        """
        if self._stepped_rows is not None:
            return
        self._memory.forget(revoked=self._swarm.revoked_tickets)
        step = self._memory.take_step(self._asked_round)
        self._weights = self._optimizer.apply(self._weights, step.change, step.damping)
        self._stepped_rows = step.rows
        self._swarm.record_device_step(step.heard, step.clipped)
        _log.info(
            "Combined the differences of %d devices, of which %d were clipped", len(step.heard), len(step.clipped)
        )

    def evaluate(self) -> Mapping[str, float] | None:
        """Call the argument `evaluate`.

        Returns:
            Its metrics, or None without it.
        """
        return None if self._evaluate is None else self._evaluate(as_arrays(self._weights))

    def get_weights(self) -> Mapping[str, np.ndarray]:
        """Return the model.

        Returns:
            NumPy arrays by name.
        """
        described = WeightsWithMetadata(self._weights)
        described.metadata |= self._description
        return described

    def set_weights(self, weights: Mapping[str, np.ndarray]) -> None:
        """Let devices train from a merged model.

        Args:
            weights: That model.
        """
        self._weights = _settle_scalers(as_arrays(weights))
        self._stepped_rows = None
        self._optimizer.observe(self._weights)
        with TemporaryFile(dir=self._swarm.home) as file:
            file.writelines(_serialize(self._weights, self._swarm_description))
            start = Download.of(file, {})
        self._memory.add_start(start.id)
        self._downloads.add(START_ROUTE, start.id, start)
        self._start = start

    def reset_training_state(self) -> None:
        """Forget all differences, because the next model does not descend from the one that they were trained from."""
        self._start = None
        self._optimizer = GatewayOptimizer(self._weights)
        self._downloads = Downloads()
        self._memory.clear()

    def default_terms(self, members: int, may_mask: bool) -> dict[str, dict[str, Any]]:
        """Give a new swarm no end, and let either of two gateways continue without the other. `create` calls this.

        Args:
            members: The number of gateways.
            may_mask: Unused here.

        Returns:
            A part of a draft.
        """
        if members == 2:
            return {"rounds": {"max_rounds": "unlimited", "min_updates": 1}, "members": {"colluders": 0}}
        return {"rounds": {"max_rounds": "unlimited"}}

    # The extension

    def extend_peer(self, swarm: Swarm) -> None:
        """Answer devices and the other gateways. The peer calls this.

        Args:
            swarm: The peer's access to its present swarm.
        """
        if self._home != swarm.home:
            elements, statistics = flatten(self._weights).size, find_statistics(self._weights)
            self._memory = GatewayMemory(swarm.home / MEMORY_FILE, elements, self._max_bytes, statistics)
        self._swarm = swarm
        self._home = swarm.home
        self._next_referral = -math.inf
        swarm.serve_devices(START_ROUTE, self._send_start)
        swarm.serve_devices(NAMES_ROUTE, self._exchange_names)
        swarm.serve_devices(UPLOAD_ROUTE, self._receive)
        swarm.serve(MOVED_DEVICES_PROTOCOL, self._list_moved_devices)
        swarm.guard_work(self._read_description)
        swarm.guard_work(self._forget_moved_devices)
        swarm.start_soon(self._forget_revoked_devices, swarm)

    def _name_round(self) -> str:
        view = self._swarm.view
        return f"{view.salt.hex():.16} {view.round}"

    async def _send_start(self, pass_: DevicePass, request: Message) -> Message:
        _require_trainer(pass_)
        await self._refer_devices()
        download = self._downloads.find_unfinished(START_ROUTE, request) or self._start
        if download is None:
            raise DeviceRefusal(HTTPStatus.SERVICE_UNAVAILABLE, "It has not loaded a model yet.")
        piece = download.read_piece(request)
        return Message({**piece.head, "interval": self._swarm.models.interval}, piece.payload)

    async def _exchange_names(self, pass_: DevicePass, request: Message) -> Message:
        _require_trainer(pass_)
        names = parse_names(request.payload)
        agree = partial(self._memory.agree_on_names, self._swarm.view.salt, self._swarm.revoked_tickets)
        first = await trio.to_thread.run_sync(agree, pass_.ticket, names)
        return Message(payload=json.dumps(first).encode())

    async def _receive(self, pass_: DevicePass, request: Message) -> Message:
        _require_trainer(pass_)
        if self._start is None:
            raise DeviceRefusal(HTTPStatus.SERVICE_UNAVAILABLE, "It has not loaded a model yet.")
        id_, start, rows = request.get("id", str), request.get("start", str), request.get("rows", int)
        if rows < MIN_ROWS or not all(re.fullmatch("[0-9a-f]{64}", each) for each in (id_, start)):
            raise ValueError(f"a difference needs two hashes, and at least {MIN_ROWS} rows")
        upload = Upload(pass_.ticket, id_, start, min(rows, pass_.max_weight), request.get("sequence", int))
        receive = partial(self._memory.receive, upload, request.get("at", int), request.payload, self._name_round())
        return Message({"at": await trio.to_thread.run_sync(receive)})

    async def _list_moved_devices(self, _request: bytes, _member: Address) -> bytes:
        return json.dumps(await trio.to_thread.run_sync(self._memory.list_moved_devices)).encode()

    @asynccontextmanager
    async def _read_description(self, work: Work) -> AsyncIterator[None]:
        if work.kind == "apply":
            schema = await self._swarm.models.weights_schema()
            self._swarm_description = _select_description(schema.metadata)
        yield

    @asynccontextmanager
    async def _forget_moved_devices(self, work: Work) -> AsyncIterator[None]:
        """Before a step, ask the other gateways which of this one's devices have moved to them in earlier rounds."""
        if work.kind == "train" and (round_ := self._name_round()) != self._asked_round:
            with trio.move_on_after(timeouts.adapt(REQUEST_TIMEOUT)):
                async with trio.open_nursery() as nursery:
                    for member in self._list_other_members():
                        nursery.start_soon(self._ask_for_moved_devices, member)
            self._asked_round = round_
        yield

    def _list_other_members(self) -> frozenset[Address]:
        """Return those that may submit in this round. A gateway that has just returned is not connected to them yet."""
        swarm = self._swarm
        active = (member.address for member in swarm.view.members if swarm.view.active >> member.index & 1)
        return swarm.online().union(active) - {swarm.address}

    async def _ask_for_moved_devices(self, member: Address) -> None:
        with suppress(SwarmError, ValueError):  # The member may be off, or may not be a gateway.
            answer = await self._swarm.request(member, MOVED_DEVICES_PROTOCOL, b"", max_bytes=MAX_MOVED_DEVICES_BYTES)
            listed = parse_untrusted_json(answer)
            if isinstance(listed, dict):
                moved = {device: sequence for device, sequence in listed.items() if isinstance(sequence, int)}
                await trio.to_thread.run_sync(partial(self._memory.forget, moved=moved))

    async def _refer_devices(self) -> None:
        """Refresh the devices' list of gateways. Only a check-in causes that, so a sleeping fleet reads nothing."""
        swarm = self._swarm
        if trio.current_time() >= self._next_referral:
            self._next_referral = trio.current_time() + REFERRAL_INTERVAL
            with trio.move_on_after(timeouts.adapt(REQUEST_TIMEOUT)), suppress(SwarmError):
                await swarm.refer_devices_to(
                    {member.address for member in swarm.view.members if member.status.enrolled}
                )

    async def _forget_revoked_devices(self, swarm: Swarm) -> None:
        """Delete their differences at once, since the next step may be far off. That step repeats a failed attempt."""
        revoked: frozenset[str] = frozenset()
        while True:
            if revoked == swarm.revoked_tickets:
                await swarm.wait_for_change()
                continue
            revoked = swarm.revoked_tickets
            with suppress(SwarmError):
                await trio.to_thread.run_sync(self._memory.forget, revoked)


def _require_trainer(pass_: DevicePass) -> None:
    if not pass_.max_weight:
        raise DeviceRefusal(
            HTTPStatus.FORBIDDEN,
            f"{pass_.name} has a reader's ticket, so it cannot train.",
            "Use `swarmp2p export`, or omit `learner`. To train, ask the founder for a light device's ticket.",
        )


def _read_model(weights: Mapping[str, Any]) -> dict[str, np.ndarray]:
    if not isinstance(weights, Mapping) or not list_float_tensors(model := as_arrays(weights)):
        raise ConfigError(
            "A gateway needs a model with float tensors.",
            "Pass a dictionary such as learner.get_weights() as `weights`.",
        )
    for prefix in _list_scalers(model):
        if prefix + "present" in model and not model[prefix + "present"].any():
            raise ConfigError(
                f"The scaler of the gateway's model has seen no rows: {prefix}present is 0.",
                "Light devices keep the initial model's scaling, so create that model from a sample of their data.",
            )
    return model


def _list_scalers(model: Mapping[str, np.ndarray]) -> list[str]:
    """Return the prefix of each scaler's tensors."""
    return [name.removesuffix("first") for name in model if name.endswith("first") and is_scaler_tensor(name, model)]


def _settle_scalers(model: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Clear the flag `first`, which no difference does. While it is set, each device scales by its own rows."""
    return model | {prefix + "first": np.zeros_like(model[prefix + "first"]) for prefix in _list_scalers(model)}


def _select_description(metadata: Mapping[str, str]) -> dict[str, str]:
    return {key: metadata[key] for key in (*MODEL_DESCRIPTION_METADATA_KEYS, FRAMEWORK_METADATA_KEY) if key in metadata}


def _serialize(model: dict[str, np.ndarray], metadata: Mapping[str, str]) -> list[bytes | memoryview]:
    """Return the parts of a safetensors file. `save` would write the metadata in a random order."""
    data = save(model)
    if not metadata:
        return [data]
    end = 8 + int.from_bytes(data[:8], "little")
    header = json.dumps(json.loads(data[8:end]) | {"__metadata__": metadata}, sort_keys=True).encode()
    header += b" " * (-len(header) % 8)
    return [len(header).to_bytes(8, "little"), header, memoryview(data)[end:]]
