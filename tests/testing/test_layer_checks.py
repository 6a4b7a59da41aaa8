"""Each layer's check passes what works in a swarm, and refuses components that fail only among real peers."""

import shutil
import sqlite3
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, closing, nullcontext
from itertools import count
from time import time

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarmp2p import ConfigError, LearnerFailed
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract, deploy_swarm_contract
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.ml.merge.registry import BUILTIN_RULES
from swarmp2p.testing.content_checks import check_content_store
from swarmp2p.testing.control_checks import check_control
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient, MemoryChain
from swarmp2p.testing.learner_checks import check_learner
from swarmp2p.testing.memory_network import open_memory_network
from swarmp2p.testing.merge_checks import check_merge_rule
from swarmp2p.testing.network_checks import check_host
from tests.testing.test_like_create import Weighted
from tests.testing.test_merge_checks import Careless

# Content stores


class OneThread(EmbeddedStore):
    """Behaves like a store on a default sqlite3 connection."""

    def __init__(self, folder):
        super().__init__(folder)
        self.thread = threading.get_ident()

    def put(self, source, *, move=False):
        if threading.get_ident() != self.thread:
            raise sqlite3.ProgrammingError("Created in another thread")
        return super().put(source, move=move)


class LosesEverything(EmbeddedStore):
    def __init__(self, folder):
        shutil.rmtree(folder, ignore_errors=True)
        super().__init__(folder)


class LosesSlices(EmbeddedStore):
    def __init__(self, folder):
        super().__init__(folder)
        self.collect(self.digests(), [])


class NoModels(EmbeddedStore):
    """Fails only for the files of a real swarm."""

    def path(self, digest):
        if self.read(digest, 8, 2) == b'{"':
            raise RuntimeError("no models")
        return super().path(digest)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("store", "named"),
    [
        (OneThread, "several threads.*another thread"),
        (LosesEverything, "still be there after the store is closed"),
        (LosesSlices, "slice must still be served"),
        (NoModels, "first round.*no models"),
    ],
)
def test_a_broken_store_is_refused(store, named):
    with pytest.raises(AssertionError, match=named):
        check_content_store(store)


@pytest.mark.integration
async def test_a_store_that_cannot_be_reopened_must_say_so(tmp_path):
    numbers = count()
    with pytest.raises(ConfigError, match="takes no directory"):
        check_content_store(lambda: EmbeddedStore(tmp_path / str(next(numbers))))
    check_content_store(lambda: EmbeddedStore(tmp_path / str(next(numbers))), persistent=False)
    with pytest.raises(AssertionError, match="threads"):
        check_content_store(lambda: OneThread(tmp_path / str(next(numbers))), persistent=False)


# Networks


async def test_a_network_that_carries_only_test_protocols_is_refused(autojump_clock):
    @asynccontextmanager
    async def open_host(secret):
        async with network.open_host(secret) as host:
            handle = host.handle

            def handle_known(protocol, handler):
                if not protocol.startswith("/check/"):
                    raise LookupError(protocol)
                handle(protocol, handler)

            host.handle = handle_known
            yield host

    async with open_memory_network() as network:
        with pytest.raises(AssertionError, match="first round: LookupError"):
            await check_host(open_host)


# Ledgers


def in_memory(client):
    @asynccontextmanager
    async def deploy(config):
        chain = MemoryChain(config, time)
        yield lambda key: nullcontext(client(chain, key.address))

    return deploy


class TrustsAnyInvitation(InMemorySwarmContractClient):
    def _recover_signers(self, body, signatures):
        return [*self._chain.model.config.founders]


class NeverFinalizes(InMemorySwarmContractClient):
    async def finalize(self, round_, excluded, merged, slices, signatures):
        return await super().finalize(round_, excluded, merged, slices, [])


class CannotResume(InMemorySwarmContractClient):
    async def resend_pending(self):
        if self._chain.model.state().merged_rounds:
            raise KeyError("nonce")


@pytest.mark.integration
async def test_the_memory_chain_passes():
    await check_control(in_memory(InMemorySwarmContractClient))


@pytest.mark.integration
async def test_the_client_of_the_contract_passes(chain_url):
    @asynccontextmanager
    async def deploy(config):
        @asynccontextmanager
        async def connect(key):
            async with RpcClient([chain_url]) as own:
                await fund(own, key.address)
                yield SwarmContract(own, deployed.address, key.secret)

        deployer = Key.generate()
        async with RpcClient([chain_url]) as rpc:
            await fund(rpc, deployer.address)
            deployed = await deploy_swarm_contract(rpc, deployer.secret, config)
        yield connect

    await check_control(deploy)


@pytest.mark.parametrize(
    ("client", "timeout", "named"),
    [
        (TrustsAnyInvitation, 60, "an invitation that no founder has signed"),
        (CannotResume, 60, "after the restart: KeyError"),
        pytest.param(NeverFinalizes, 1, "did not finish the first round", marks=pytest.mark.integration),
    ],
)
async def test_a_broken_ledger_is_refused(client, timeout, named):
    with pytest.raises(AssertionError, match=named):
        await check_control(in_memory(client), timeout=timeout)


# Merge rules


@pytest.mark.integration
def test_a_rule_that_members_cannot_rebuild_from_its_id_is_refused():
    class NeedsArgument(Careless):
        def __init__(self, scale, **parameters):
            super().__init__(**parameters)

    before = dict(BUILTIN_RULES)
    with pytest.raises(AssertionError, match=r"rule's ID.*scale"):
        check_merge_rule(NeedsArgument(2))
    assert before == BUILTIN_RULES


@pytest.mark.integration
def test_a_rule_that_differs_between_members_is_refused():
    numbers = count(1)

    class SeededPerInstance(Careless):
        def __init__(self, **parameters):
            super().__init__(**parameters)
            self.scale = 1 / next(numbers)

        def floats(self, block):
            np.multiply(block.values[0], block.out.dtype.type(self.scale), out=block.out)

    with pytest.raises(AssertionError, match="first round"):
        check_merge_rule(SeededPerInstance(), timeout=1)


# Learners


class IgnoresOneTensor(Weighted):
    def __init__(self, number):
        super().__init__(number)
        self.bias = np.zeros(1, np.float32)

    def train(self, interval):
        super().train(interval)
        self.bias = self.bias + 1

    def get_weights(self):
        return {"mean": self.mean, "bias": self.bias}


class NeverTrains(Weighted):
    def train(self, interval):
        pass


class OtherMetric(Weighted):
    def evaluate(self):
        return {"error": 1.0}


class InFiles(Weighted):
    def __init__(self, number, path):
        super().__init__(number)
        self.path = path

    def get_weights(self):
        save_file({"mean": self.mean}, self.path)
        return self.path

    def set_weights(self, weights):
        self.mean = load_file(weights)["mean"]


@pytest.mark.integration
@pytest.mark.parametrize(
    "options", [{}, {"members": 2, "rounds": 500, "every": 3600, "rule": "fedadam", "codec": "int8", "metric": "loss"}]
)
def test_a_sound_learner_passes_with_its_apps_settings(options):
    check_learner(Weighted, **{"metric": "accuracy"} | options)


@pytest.mark.integration
def test_a_learner_that_exchanges_files_passes(tmp_path):
    check_learner(lambda number: InFiles(number, tmp_path / f"{number}.safetensors"), rule="fedavgm", metric="accuracy")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("learner", "named"),
    [(IgnoresOneTensor, "return different bias$"), (NeverTrains, r"train\(\) does not change"), (OtherMetric, "loss")],
)
def test_a_broken_learner_is_refused(learner, named):
    with pytest.raises(AssertionError, match=named):
        check_learner(learner, metric="loss")


def test_a_learner_that_works_in_one_thread_only_is_refused():
    class Querying(Weighted):
        def train(self, interval):
            database.execute("SELECT 1")

    with closing(sqlite3.connect(":memory:")) as database, pytest.raises(AssertionError, match="thread") as raised:
        check_learner(Querying, metric="accuracy")
    assert isinstance(raised.value.__cause__, LearnerFailed)


def test_an_invalid_setting_is_not_blamed_on_the_learner():
    with pytest.raises(ConfigError, match="`codec`"):
        check_learner(Weighted, codec="zip", metric="accuracy")
    with pytest.raises(ConfigError, match="`make`"):
        check_learner(Weighted(1), metric="accuracy")


@pytest.mark.integration
@pytest.mark.real_start
def test_the_checks_need_no_framework_and_no_test_runner():
    program = """
import sys
sys.modules.update(dict.fromkeys(["torch", "sklearn", "jax", "keras", "xgboost", "pandas", "scipy", "pytest"]))
from swarmp2p.testing import chain_checks, content_checks, control_checks, merge_checks, network_checks, reward_checks
from swarmp2p.testing.learner_checks import check_learner
from swarmp2p.testing.round_checks import StepLearner
check_learner(StepLearner)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
