"""The JavaScript observer in interop/observer follows a real swarm, and rejects altered models and forged signatures."""

import json
import subprocess
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import eth_abi
import numpy as np
import pytest
import trio

from interop.support.cli_runner import LIMIT
from interop.support.node_proxy import forward, proxy
from interop.support.programs import NODE, ROOT
from swarmp2p import SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, keccak256, load_key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.messages import Attestation
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.peer.swarm_support import Average

pytestmark = pytest.mark.needs("javascript")

OBSERVER = ROOT / "interop" / "observer"
MEMBERS, ROUNDS = ("alice", "bob", "carol"), 3
ELEMENTS = 600_000
"""The model's size, which gives ten chunks: three slices of unequal size, and more than one request."""
FINALIZE_TYPES = ["uint32", "uint256", "bytes32", "bytes32[]", "(uint256,bytes)[]"]


class RunningObserver:
    def __init__(self, process):
        self.process, self._buffer = process, b""

    async def read(self):
        """Return the next result that the observer prints."""
        while b"\n" not in self._buffer:
            data = await self.process.stdout.receive_some()
            assert data, "The observer has exited."
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        return json.loads(line)


@asynccontextmanager
async def run_observer(swarm, models, *options):
    """Start the observer, and wait until it follows the swarm."""
    command = [NODE, OBSERVER / "main.js", "follow", swarm.manifest, "--key", swarm.home("observer") / KEY_FILE]
    command += ["--invitation", swarm.invitation("observer"), "--models", models, "--timeout", f"{LIMIT:.0f}", *options]
    async with trio.open_nursery() as nursery:
        observer = RunningObserver(
            await nursery.start(partial(trio.run_process, command, stdout=subprocess.PIPE, check=False))
        )
        async with observer.process.stdout:
            assert await observer.read() == {"event": "following", "account": address_of(swarm, "observer")}
            yield observer
            await observer.process.wait()


def key_of(swarm, name):
    return load_key(swarm.home(name) / KEY_FILE)


def address_of(swarm, name):
    return to_hex(key_of(swarm, name).address)


class PacedLearner(Average):
    """A learner that starts a round only once the observer has verified the previous one."""

    def __init__(self, number):
        super().__init__(number, ELEMENTS)
        self.permits = threading.Semaphore(0)

    def train(self, interval):
        assert self.permits.acquire(timeout=LIMIT)
        super().train(interval)


@dataclass
class ObservedSwarm:
    swarm: LocalSwarm
    models: Path
    results: list
    exit_code: int
    merged: list
    """The CIDs of the merged models, as a member saw them."""
    final_model: bytes


async def observe_training(swarm, models):
    learners = {name: PacedLearner(number) for number, name in enumerate(MEMBERS, 1)}
    peers, merged, results, done = {}, {}, [], trio.Event()

    async def run_learner(name):
        async with SwarmPeer.open(swarm.manifest, learner=learners[name], weight=10, **swarm.options(name)) as peer:
            peers[name] = peer
            merged[name] = [str(round_.merged) async for round_ in peer.rounds()]
            await peer.export(swarm.folder / f"{name}.safetensors", "head")
            await done.wait()

    async with trio.open_nursery() as nursery:
        for name in MEMBERS:
            nursery.start_soon(run_learner, name)
        try:
            async with run_observer(swarm, models) as observer:
                for _ in range(ROUNDS):
                    for learner in learners.values():
                        learner.permits.release()
                    results.append(await observer.read())
        finally:
            for learner in learners.values():
                learner.permits.release(ROUNDS)
        done.set()
    final_model = (swarm.folder / "alice.safetensors").read_bytes()
    return ObservedSwarm(swarm, models, results, observer.process.returncode, merged["alice"], final_model)


@pytest.fixture(scope="module")
def observed(tmp_path_factory, chain_url):
    """A swarm that has finished its rounds while the observer followed it."""
    folder, genesis = tmp_path_factory.mktemp("observer"), {"mean": np.zeros(ELEMENTS, np.float32)}
    (folder / "observer").mkdir()
    subprocess.run([NODE, OBSERVER / "main.js", "new-key", folder / "observer" / KEY_FILE], check=True)
    with local_swarm(
        genesis,
        MEMBERS,
        rounds=ROUNDS,
        folder=folder,
        rpc=chain_url,
        observers=["observer"],
        grace=50,
        metric="accuracy",
    ) as swarm:
        yield trio.run(observe_training, swarm, folder / "models")


def test_the_observer_verifies_every_round(observed):
    assert [(result["event"], result["round"], result["cid"]) for result in observed.results] == [
        ("verified", number, cid) for number, cid in enumerate(observed.merged, 1)
    ]
    assert observed.exit_code == 0
    members = {address_of(observed.swarm, name) for name in MEMBERS}
    for result in observed.results:
        assert {result["member"], *result["signers"]} <= members
        assert len(result["signers"]) >= 2
    assert len({path.stem for path in observed.models.iterdir()} & set(observed.merged)) == ROUNDS
    assert (observed.models / f"{observed.merged[-1]}.safetensors").read_bytes() == observed.final_model


class AlteringStore(EmbeddedStore):
    """A content store that changes one byte of chunk 8 when it serves that chunk."""

    def serve_chunks(self, name, run):
        data = bytearray(super().serve_chunks(name, run[:1]))
        if run.start == 8:
            data[1000] ^= 1
        return bytes(data)


async def test_a_model_with_one_altered_byte_is_rejected(observed, tmp_path):
    swarm, cid = observed.swarm, observed.merged[-1]
    async with (
        SwarmPeer.open(swarm.manifest, learner=None, content=AlteringStore, **swarm.options("alice")),
        run_observer(swarm, tmp_path) as observer,
    ):
        assert await observer.read() == {
            "event": "rejected-download",
            "round": ROUNDS,
            "cid": cid,
            "member": address_of(swarm, "alice"),
            "reason": "Chunk 8 does not match the model's CID.",
        }
        assert not [*tmp_path.glob("*.safetensors")]
        async with SwarmPeer.open(swarm.manifest, learner=None, **swarm.options("bob")):
            result = await observer.read()
    assert (result["event"], result["member"]) == ("verified", address_of(swarm, "bob"))
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [observed.final_model]


@pytest.mark.parametrize(("forger", "reason"), [("outsider", "is not a member"), ("observer", "is only an observer")])
async def test_a_forged_attestation_is_rejected(observed, tmp_path, forger, reason):
    """The contract refuses a forged signature, so a dishonest chain node has to present it."""
    swarm = observed.swarm
    key = Key.generate() if forger == "outsider" else key_of(swarm, forger)
    async with RpcClient([swarm.rpc]) as rpc:
        contract = SwarmContract(rpc, load_manifest(swarm.manifest).contract, key.secret)
        domain, inputs = await contract.domain(), (await contract.state()).inputs

    def replace_first_signature(path, authorization, body):
        response = json.loads(forward(swarm.rpc, body))
        if json.loads(body)["method"] == "eth_getTransactionByHash":
            data = bytes.fromhex(response["result"]["input"][2:])
            round_, excluded, merged, slices, ((mask, signature), *_) = eth_abi.decode(FINALIZE_TYPES, data[4:])
            attestation = Attestation(round_, inputs, excluded, merged, slices, mask)
            forged = key.sign(signing_digest(attestation, domain, keccak256))
            response["result"]["input"] = to_hex(data.replace(signature, forged))
        return 200, {}, json.dumps(response).encode()

    with proxy(replace_first_signature) as port:
        async with run_observer(swarm, tmp_path, "--rpc", f"http://127.0.0.1:{port}") as observer:
            result = await observer.read()
    assert (result["event"], result["round"]) == ("rejected-merge", ROUNDS)
    assert result["reason"].lower() == f"the signer {to_hex(key.address)} {reason}."
    assert observer.process.returncode == 1
    assert not [*tmp_path.iterdir()]


def test_the_observers_own_tests_pass():
    done = subprocess.run([NODE, OBSERVER / "verification.test.js"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
