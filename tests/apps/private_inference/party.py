"""In-process inference servers with real connections and workers but no chain, and reference models."""

import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import trio

from swarmp2p.apps.private_inference.client import ask_async
from swarmp2p.apps.private_inference.encoding import Answer
from swarmp2p.apps.private_inference.model_file import SecureInferenceModel, private_model
from swarmp2p.apps.private_inference.quotas import ClientQueryQuotaStore
from swarmp2p.apps.private_inference.server import InferenceServer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.ml.merge.tensors import write_weights

ASKER = Key.from_seed("asker")
KEYS = sorted((Key.from_seed(f"member {number}") for number in range(6)), key=lambda key: key.address)
"""The members' keys, in the order of their secret shares."""


@dataclass
class Party:
    """A group of running servers. `members` is the address list that clients use."""

    home: Path
    f: int
    members: dict[bytes, str] = field(default_factory=dict)
    answerers: list[InferenceServer] = field(default_factory=list)
    allowances: list[ClientQueryQuotaStore] = field(default_factory=list)
    running: list[trio.CancelScope] = field(default_factory=list)

    async def ask(self, records: Any, **options: Any) -> Answer:
        return await ask_async(options.pop("members", self.members), records, f=self.f, home=self.home, **options)

    def left(self) -> list[int]:
        return [each.remaining(ASKER.address, 0.0) for each in self.allowances]


@asynccontextmanager
async def open_party(
    folder: Path,
    models: SecureInferenceModel | Sequence[SecureInferenceModel],
    f: int = 1,
    allowed: int = 1000,
    patience: float = 300,
) -> AsyncIterator[Party]:
    """Start 2f + 1 servers with the same model, or one server for each of several models."""
    models = [models] * (2 * f + 1) if isinstance(models, SecureInferenceModel) else models
    party = Party(folder / "asker", f)
    if not party.home.exists():
        save_key(ASKER, party.home / KEY_FILE)
    listeners = [await trio.open_tcp_listeners(0, host="127.0.0.1") for _ in models]
    places = {key.address: each[0].socket.getsockname() for key, each in zip(KEYS, listeners, strict=False)}
    party.members = {member: f"{host}:{port}" for member, (host, port) in places.items()}

    async def serve(answerer: InferenceServer, listening: list[trio.SocketListener], task_status: Any) -> None:
        with trio.CancelScope() as scope:
            party.running.append(scope)
            await trio.serve_listeners(answerer.handle_connection, listening, task_status=task_status)

    with ExitStack() as stack, unwrapped():
        async with trio.open_nursery() as nursery:
            for key, model, listening in zip(KEYS, models, listeners, strict=False):
                counts = ClientQueryQuotaStore(
                    folder / f"{key.address.hex()}.sqlite", b"swarm", {ASKER.address: allowed}, math.inf
                )
                party.allowances.append(stack.enter_context(closing(counts)))
                party.answerers.append(InferenceServer(key, model, places, f, counts, patience))
                await nursery.start(partial(serve, party.answerers[-1], listening))
            yield party
            nursery.cancel_scope.cancel()


def model_of(folder: Path, tensors: Mapping[str, Any], output: Any, **options: Any) -> SecureInferenceModel:
    write_weights(tensors, folder / "model.safetensors")
    return private_model(folder / "model.safetensors", output, **options)


def network(*sizes: int, seed: int = 0) -> dict[str, Any]:
    """Return random weights with the tensor names of `torch.nn.Sequential`."""
    chance, tensors = np.random.default_rng(seed), {}
    for place, (inputs, outputs) in enumerate(pairwise(sizes)):
        tensors[f"{2 * place}.weight"] = chance.normal(size=(outputs, inputs))
        tensors[f"{2 * place}.bias"] = chance.normal(size=outputs)
    return tensors


def values_of(tensors: Mapping[str, Any], x: Any) -> Any:
    """Compute the outputs of a `network` in plain NumPy."""
    for place in range(0, len(tensors), 2):
        x = (np.maximum(x, 0) if place else np.asarray(x)) @ tensors[f"{place}.weight"].T + tensors[f"{place}.bias"]
    return x


def markov(states: int, symbols: int) -> dict[str, Any]:
    """Return a random hidden Markov model."""
    draw = np.random.default_rng(0).dirichlet
    return {
        "start": draw(np.ones(states)),
        "transition": draw(np.ones(states), states),
        "emission": draw(np.ones(symbols), states),
    }


def forward(tensors: Mapping[str, Any], sequence: Sequence[int]) -> tuple[float, Any]:
    """Return the log-likelihood and the last state's probabilities, using the forward algorithm in log space."""
    with np.errstate(divide="ignore"):
        start, transition, emission = (np.log(tensors[name]) for name in ("start", "transition", "emission"))
    alpha = start + emission[:, sequence[0]]
    for symbol in sequence[1:]:
        alpha = np.logaddexp.reduce(alpha[:, None] + transition) + emission[:, symbol]
    total = np.logaddexp.reduce(alpha)
    return float(total), np.exp(alpha - total)
