"""Learners and helpers for nested swarms."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import SwarmContractEvent
from swarmp2p.peer.nested import delegate_contract
from swarmp2p.testing.local_swarms import local_swarms


def start(size: int = 3) -> dict[str, Any]:
    return {"mean": np.zeros(size, np.float32), "batches": np.zeros((), np.int64)}


class Towards:
    """Goes a quarter of the way to its number at each batch, and counts the batches that a model has had."""

    def __init__(self, member: int, size: int = 3) -> None:
        self.number, self.weight, self.weights = np.float32(member + 1), 10 + 3 * member, start(size)

    def train(self, interval: int) -> None:
        for _ in range(interval):
            mean, batches = self.weights["mean"], self.weights["batches"]
            self.weights = {"mean": mean + np.float32(0.25) * (self.number - mean), "batches": batches + 1}

    def evaluate(self) -> float:
        return float(self.weights["mean"][0])

    def get_weights(self) -> Mapping[str, Any]:
        return self.weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.weights = {name: np.array(each) for name, each in weights.items()}


async def past_of(manifest: Path, events: Sequence[str] = ()) -> tuple[View, list[SwarmContractEvent]]:
    """A swarm's state, and its records of these events."""
    agreed = load_manifest(manifest)
    async with RpcClient.of(agreed) as rpc:
        contract = SwarmContract(rpc, agreed.contract, Key.generate())
        view = await contract.state()
        return view, await contract.records(events, 0, view.block_number) if events else []


@contextmanager
def swarms_with_delegate(contract, *arguments, **options):
    """Run `local_swarms`, but deploy its delegates from the given contract, as an earlier release would."""
    compiled = delegate_contract._load_contract(contract)
    with ExitStack() as stack:
        with patch.object(delegate_contract, "_load_contract", lambda: compiled):
            swarms = stack.enter_context(local_swarms(*arguments, **{"metric": "accuracy"} | options))
        yield swarms
