"""Paths keep their meaning when the application calls `os.chdir`."""

import os
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file

from swarmp2p import BlockingSwarmPeer, LearnerFailed, load_weights
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.common.home import Home
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.ml.privacy.ledger import Ledger
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.runtime.path_arguments import anchor_path_arguments
from tests.peer.guest_support import member, real_peers
from tests.peer.swarm_support import START


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "elsewhere").mkdir()
    return tmp_path / "elsewhere"


@pytest.mark.integration
@real_peers
def test_peers_that_are_made_before_a_chdir_start_and_train_after_it(tmp_path, elsewhere, chain_url):
    save_file(START, "start.safetensors")
    Path("draft.toml").write_text('name = "moved"\n')
    paths = {"draft": "draft.toml", "initial_model": "start.safetensors", "manifest": "swarm.toml"}
    founder = BlockingSwarmPeer.create(
        metric="accuracy", **member("north", **paths), members=2, rounds=2, rpc=chain_url
    )
    south = BlockingSwarmPeer.join("south.ticket", **member("south"))
    os.chdir(elsewhere)
    with founder:
        (tmp_path / "south.ticket").write_text(founder.ticket("south"))
        os.chdir(tmp_path)
        best = founder.watch_best("best.safetensors")
        os.chdir(elsewhere)
        with south:
            assert south.run().rounds == 2
        assert [model.path for model in best] == [tmp_path / "best.safetensors"]
    assert load_file(tmp_path / "best.safetensors").keys() == load_weights(tmp_path / "south").keys()
    assert (tmp_path / "swarm.toml").exists()
    assert list(elsewhere.iterdir()) == []


def test_objects_keep_the_paths_that_they_were_given(tmp_path, elsewhere):
    options = PeerOptions(learner=None, home="home", invitation="invitation.json", local_model="own.safetensors")
    budget, ledger, store = PrivacyBudget("ward", folder="ledgers"), Ledger("ward", "ledgers"), EmbeddedStore("store")
    access = SwarmAccess(None, {"create": {"invite": ["south"], "home": "founder"}})
    with Home.open("home") as home:
        os.chdir(elsewhere)
        kept = [options.home, options.invitation, options.local_model, budget.folder, ledger.path.parent, home.path]
        assert {Path(path).absolute().parent for path in kept} == {tmp_path}
    assert Path(access.manifest).absolute() == tmp_path / "founder" / "swarm.toml"
    assert store.path(store.put(b"model").digest).is_relative_to(tmp_path / "store")
    store.close()


def test_only_relative_paths_among_the_arguments_change(tmp_path):
    unchanged = {"home": "~/state", "ticket": "swarm-abcdef", "name": "a", "invitation": None, "local_model": 3}
    assert anchor_path_arguments(unchanged) == unchanged
    anchored = anchor_path_arguments({"ticket": "a.ticket", "create": {"draft": {"model": {"file": "start"}}}})
    assert anchored == {"ticket": tmp_path / "a.ticket", "create": {"draft": {"model": {"file": f"{tmp_path}/start"}}}}


async def test_the_learner_is_blamed_only_for_its_own_file_errors(tmp_path):
    missing = tmp_path / "missing"
    thread = LearnerThread(missing)  # `call` passes this path to its function, so `read_schema` is the peer's work.
    with pytest.raises(FileNotFoundError, match="missing"):
        await thread.call(read_schema)
    with pytest.raises(LearnerFailed, match="FileNotFoundError") as failure:
        await thread.call(lambda _: missing.read_bytes())
    assert "not affected" not in str(failure.value)
    thread.weights_form = missing
    with pytest.raises(LearnerFailed, match="FileNotFoundError"):
        await thread.call(read_schema)
