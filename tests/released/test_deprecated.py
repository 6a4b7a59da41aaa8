"""Names that an earlier release documented still behave as they did, and warn at the line that uses them."""

import hashlib
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.accounts import Account, ByHand, SignerProgram
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.chain.treasury import Token, deploy_token
from swarmp2p.control.terms.manifest_file import parse_manifest, template_text
from swarmp2p.core.errors import QuotaExceeded, TransactionFailed
from swarmp2p.core.types import ValidationReportFlag
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.rule import RoundInputs, RoundMerge
from swarmp2p.ml.merge.tensors import read_schema, write_weights
from swarmp2p.simulation import History
from swarmp2p.testing.chain_checks import check_chain
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_network import open_memory_network
from swarmp2p.testing.memory_swarm import run_all
from tests.control.chain.failover_support import Nodes
from tests.control.chain.swarm_on_chain import chain, swarm
from tests.peer.memory_swarm_support import check_agreed, learners, start
from tests.quick_swarm import open_quick_swarm

RECORDS = sorted(Path(__file__).parent.glob("signatures_*.json"))


@contextmanager
def deprecated(name: str) -> Iterator[None]:
    with pytest.warns(DeprecationWarning, match=name) as caught:
        yield
    assert {warning.filename for warning in caught} == {__file__}


@pytest.mark.integration
@pytest.mark.parametrize("version", [1, 2, 3])
async def test_the_contract_client_reads_the_leaders(tmp_path, version):
    async with swarm(tmp_path, 3, contracts=version) as founded:
        contracts = [founded.contract(member) for member in range(3)]
        for member, contract in enumerate(contracts):
            await founded.enrol(member, contract)
        for leaders in (SwarmContract.leaders, Control.leaders):
            with deprecated("leaders"), pytest.raises(TransactionFailed):
                await leaders(contracts[0], 1)
        for member, contract in enumerate(contracts):
            await contract.submit_update(1, bytes([1, member]) * 16, 10, 0, ValidationReportFlag(0))
        with deprecated("SwarmContract.leaders"):
            on_chain = await contracts[0].leaders(1)
        assert sorted(on_chain) == sorted(key.address for key in founded.keys)
        with deprecated("Control.leaders"):
            assert await Control.leaders(contracts[0], 1) == on_chain


async def test_the_contract_client_takes_a_clock():
    async with Nodes(a=1).client() as rpc:
        with deprecated("clock"):
            assert SwarmContract(rpc, bytes(20), Key.generate(), clock=lambda: 5.0).now() == 5.0


async def test_the_rpc_client_changes_nodes_on_request():
    async with Nodes(a=5, b=3, c=9).client() as rpc:
        assert await rpc.block_number() == 5
        with deprecated("pass_over"):
            rpc.pass_over()
        assert await rpc.block_number() == 3
        with deprecated("move_to_highest"):
            assert [await rpc.move_to_highest(), await rpc.move_to_highest()] == [True, False]
        assert await rpc.block_number() == 9


@pytest.mark.integration
async def test_a_token_takes_a_sender_or_a_custom_account(tmp_path):
    @dataclass
    class Custom(Account):
        address: bytes
        secret: bytes

    async with swarm(tmp_path) as founded:
        owner, other = founded.keys
        address = await deploy_token(founded.rpc, owner, "Credit", "CRD", 100, owner.address)
        with deprecated("sender"):
            token = Token(founded.rpc, address, sender=founded.contract(0).sender)
        await token.transfer(other.address, 30)
        await Token(founded.rpc, address, Custom(other.address, other.secret)).transfer(owner.address, 10)
        assert await token.balance(other.address) == 20
        with pytest.raises(TypeError, match="exactly one"):
            Token(founded.rpc, address)


def test_accounts_without_a_key_are_their_own_secret():
    for account in (ByHand(bytes(20)), SignerProgram("signer", bytes(20))):
        with deprecated("secret"):
            assert account.secret is account


def test_the_embedded_store_drops_one_file(tmp_path):
    store = EmbeddedStore(tmp_path)
    dropped, kept = store.put(b"dropped").digest, store.put(b"kept").digest
    with deprecated("drop"):
        store.drop(dropped)
        store.drop(dropped)
    assert (store.digests(), store.used()) == ({kept}, 4)
    assert EmbeddedStore(tmp_path).digests() == {kept}


def test_the_memory_store_has_a_quota():
    with deprecated("quota"):
        store = MemoryStore(quota=10)
    digest = store.put(b"123456").digest
    with deprecated("need_room"):
        store.need_room(4)
    with deprecated("need_room"), pytest.raises(QuotaExceeded):
        store.need_room(5)
    with pytest.raises(QuotaExceeded):
        store.put(b"12345")
    store.assemble("merged", 3)
    with deprecated("parts"):
        assert {name: part.size for name, part in store.parts.items()} == {f"f-{digest.hex()}": 6, "a-merged": 3}
    store.close()


def test_a_rule_has_the_digest_of_its_id():
    rule = rule_from_draft("weighted_mean")
    with deprecated("id_digest"):
        assert rule.id_digest == hashlib.sha256(rule.id.encode()).digest()


def test_a_merge_replaces_the_first_pass_that_it_is_given(tmp_path):
    write_weights({"w": np.ones(3, np.float32)}, tmp_path / "update")
    data = (tmp_path / "update").read_bytes()
    inputs = RoundInputs(read_schema(tmp_path / "update"), [lambda _: data], [1])
    with deprecated("first_pass"):
        merge = RoundMerge(rule_from_draft("weighted_mean"), inputs, first_pass="ignored")
    assert (merge.first_pass, bytes(merge.chunk(0))) == (None, data)


@pytest.mark.parametrize("layer", ["memory", "libp2p"])
async def test_a_host_forgets_a_member_and_keeps_the_connection(layer):
    async with open_memory_network() as network:
        make = network.open_host if layer == "memory" else open_host
        async with make(Key.generate().secret) as first, make(Key.generate().secret) as second:
            first.know(second.multiaddrs())
            await first.wait_connected([second.address])
            assert [target.address for target in first.status().targets] == [second.address]
            with deprecated("forget"):
                first.forget(second.address)
            assert not first.status().targets
            assert second.address in first.connected()


def test_a_draft_takes_the_cid_of_its_terms():
    draft = replace(parse_manifest(template_text(Key.generate().address)), purpose="", purpose_file="terms.pdf")
    with deprecated("with_purpose"):
        changed = draft.with_purpose(cid(bytes(32), 10))
    assert (changed.purpose_cid, changed.purpose_file) == (cid(bytes(32), 10), None)


@pytest.mark.integration
async def test_a_chain_is_checked_against_the_given_clock(tmp_path):
    def ahead():
        return time.time() + 1000

    async with chain(tmp_path, clock=ahead) as endpoint:
        with deprecated("clock"):
            await check_chain(endpoint.url, endpoint.chain_id, clock=ahead)


@pytest.mark.integration
async def test_a_memory_swarm_renews_a_membership_and_names_leaders(tmp_path):
    async with open_quick_swarm(start(3), ["alice", "bob"], rounds=1, folder=tmp_path, founders=2) as founded:
        controls = {name: founded.chain.control(key.address) for name, key in founded.keys.items()}
        for name, control in controls.items():
            invitation = founded.invitation(name)
            await control.enrol(invitation.invite, invitation.signatures, [f"/memory/{name}"])
        bob = founded.keys["bob"].address
        with deprecated("renew"):
            await founded.renew(replace(founded.invitation("bob").invite, max_weight=77))
        assert (await controls["bob"].member(bob)).max_weight == 77
        assert (await controls["bob"].addresses())[bob] == ("/memory/bob",)
        for number, control in enumerate(controls.values(), 1):
            await control.submit_update(1, bytes([number]) * 32, 10, 0, ValidationReportFlag(0))
        with deprecated("leaders"):
            assert len(leaders := await controls["bob"].leaders(1)) == 1
            assert leaders == await Control.leaders(controls["bob"], 1)


def test_a_history_takes_the_positional_arguments_of_both_releases():
    weights, rows = {"w": np.zeros(1)}, {"a": None}
    earlier, later = History([], {}, {}, [], weights, True), History([], {}, {}, [], rows, weights, True)
    assert (earlier.parts, earlier.final, earlier.interrupted) == ({}, weights, True)
    assert (later.parts, later.final, later.interrupted) == (rows, weights, True)


@pytest.mark.integration
@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
async def test_a_swarm_trains_on_a_control_with_only_the_members_of_a_release(tmp_path, record):
    """The contract's model serves each member that the release's `Control` had, and nothing else."""
    members = {path.rpartition(".")[2] for path in json.loads(record.read_text()) if ":Control." in path}
    assert "submit_update" in members

    class Released:
        def __init__(self, control):
            self._control = control

        def __getattr__(self, name):
            if name not in members:
                raise AttributeError(name)
            return getattr(self._control, name)

    names = ("alice", "bob", "carol")
    async with open_quick_swarm(start(3), names, rounds=3, folder=tmp_path) as founded:
        control = founded.chain.control
        founded.chain.control = lambda account: Released(control(account))
        with trio.fail_after(60):
            check_agreed(founded, await run_all(founded, learners(names=names)), len(names))
        assert founded.chain.model.state().merged_rounds == 3


def test_numpy_learner_trained() -> None:
    with deprecated("NumpyLearner.trained"):
        NumpyLearner({"w": np.zeros(1)}, lambda _: None).trained()
