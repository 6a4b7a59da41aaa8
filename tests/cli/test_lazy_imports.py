"""Lazy imports of dependencies that most commands do not need."""

import subprocess
import sys

import httpx
import pytest

from swarmp2p.control.devchain.embedded.process import chain_process

pytestmark = pytest.mark.integration

PROGRAM = """
import sys
from swarmp2p.cli.lazy_imports import install_lazy_modules
install_lazy_modules()
import swarmp2p.peer.swarm_peer
assert not {"zeroconf", "requests", "rich", "pydantic"} & sys.modules.keys()

from libp2p.host.basic_host import compute_b36_peer_id
from libp2p.peer.id import ID
from swarmp2p.common.identity import Key
assert compute_b36_peer_id(ID.from_base58(Key.generate().peer_id)).startswith("k")
assert "requests" in sys.modules

import web3
from eth_account.datastructures import SignedSetCodeAuthorization
from eth_utils import CamelModel
authorization = web3.Account.create().sign_authorization({"chainId": 1, "address": "0x" + "11" * 20, "nonce": 0})
assert isinstance(authorization, SignedSetCodeAuthorization) and isinstance(authorization, CamelModel)
assert authorization.model_dump(by_alias=True)["chainId"] == 1
"""


def test_lazy_modules_are_imported_on_first_use() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.real_start
def test_the_chain_loads_a_deferred_precompiled_contract_when_it_is_called(tmp_path):
    pairing_check = {"to": f"0x{8:040x}", "data": f"0x{bytes(192).hex()}"}  # The pairing of two points at infinity.
    request = {"jsonrpc": "2.0", "id": 1, "method": "eth_call", "params": [pairing_check, "latest"]}
    with chain_process(tmp_path) as url:
        assert int(httpx.post(url, json=request, timeout=None, trust_env=False).json()["result"], 16) == 1


EMBEDDING_APP = """
import gc, sys

def global_state():
    return gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), sys.getswitchinterval()

before = global_state()
import numpy as np, swarmp2p
from safetensors.numpy import save_file

save_file({"w": np.zeros(2, np.float32)}, "model.safetensors")
options = {"home": "home", "initial_model": "model.safetensors", "members": 2, "listen": "127.0.0.1:0"}
with swarmp2p.BlockingSwarmPeer.create(learner=None, **options):
    assert global_state() == before
    assert "swarmp2p.cli.lazy_imports" not in sys.modules
"""


def test_an_embedding_app_gets_no_placeholders_and_no_tuning(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", EMBEDDING_APP], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
