"""Validation of a swarm's initial model and draft manifest."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from swarmp2p.common.home import KEY_FILE, Home
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.admin.founding import complete_draft_manifest, deploy_swarm
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.founder_agreement import agree
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.testing.local_swarm import local_draft


@pytest.mark.parametrize(
    ("value", "word"), [(-np.inf, "an infinite value"), (np.nan, "NaN"), (2e9, "magnitude above 1e")]
)
def test_initial_model_with_nonfinite_or_huge_values_is_rejected(tmp_path: Path, value: float, word: str) -> None:
    """Most often a causal mask, which models keep as a buffer."""
    model = tmp_path / "model.safetensors"
    draft = local_draft((bytes(20),), 2, 3, ("memory:",), max_abs=1e9)

    def save(masked: float) -> None:
        mask = np.zeros((4, 4), np.float32)
        mask[0, 1:] = masked
        save_file({"weight": np.zeros(3, np.float32), "mask": mask}, model)

    save(-1e9)
    assert complete_draft_manifest(draft, model).genesis
    save(value)
    with pytest.raises(SchemaMismatch, match=f"mask.*{word}") as caught:
        complete_draft_manifest(draft, model)
    assert "persistent=False" in caught.value.hint


def test_swarm_name_is_unicode_normalized(tmp_path: Path) -> None:
    """An é is one letter on some systems, and an e with an accent on others."""
    save_file({"weight": np.zeros(3, np.float32)}, tmp_path / "model.safetensors")
    draft = local_draft((bytes(20),), 2, 3, ("memory:",))
    cids = {
        complete_draft_manifest(replace(draft, name=name), tmp_path / "model.safetensors").cid
        for name in ("\xe9", "e\u0301")
    }
    assert len(cids) == 1


@pytest.mark.integration
async def test_deployment_uses_the_rule_version_that_founders_signed(tmp_path: Path, chain_url: str) -> None:
    """A draft without a version means the newest one, which a founder with an earlier release did not know."""
    model = tmp_path / "model.safetensors"
    save_file({"table": np.zeros((2, 2), np.float32), "bias": np.zeros(2, np.float32)}, model)
    keys = [Key.generate(), Key.generate()]
    save_key(keys[0], tmp_path / "alice" / KEY_FILE)
    draft = local_draft(tuple(key.address for key in keys), 2, 3, (chain_url,), rule="fedadam;wire=int8", k_invite=2)
    signed = complete_draft_manifest(replace(draft, rule="fedadam/1;wire=int8"), model)
    assert signed.genesis != complete_draft_manifest(draft, model).genesis
    with Home.open(tmp_path / "alice") as home:
        founded = await deploy_swarm(draft, home, model, [agree(signed, keys[1])])
        assert founded.manifest.rule == signed.rule == "fedadam/1;beta1=0.9;beta2=0.99;rate=0.01;tau=0.001;wire=int8"
        with closing(EmbeddedStore(home.content)) as store:
            assert store.has(signed.genesis)


@pytest.mark.integration
async def test_deployment_uses_the_contract_version_that_founders_signed(tmp_path: Path, chain_url: str) -> None:
    model = tmp_path / "model.safetensors"
    save_file({"bias": np.zeros(2, np.float32)}, model)
    keys = [Key.generate(), Key.generate()]
    save_key(keys[0], tmp_path / "alice" / KEY_FILE)
    draft = local_draft(tuple(key.address for key in keys), 2, 3, (chain_url,), k_invite=2)
    for version in (2, LATEST_CONTRACT_VERSION):
        signed = replace(complete_draft_manifest(draft, model), contracts=version)
        with Home.open(tmp_path / "alice") as home:
            founded = await deploy_swarm(draft, home, model, [agree(signed, keys[1])])
        assert founded.manifest.contracts == version
        async with RpcClient([chain_url]) as rpc:
            contract = SwarmContract(rpc, founded.manifest.contract, keys[0].secret)
            await contract.check_creation(founded.manifest.config(), founded.manifest.transaction)
            assert await contract.version() == version
