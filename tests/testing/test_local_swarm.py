"""Arguments, environment and dependencies of `local_swarm`."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from swarmp2p import ConfigError
from swarmp2p.common import extras
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, local_swarm
from tests.control.terms.manifest_support import FOUNDER, MINIMAL

pytestmark = pytest.mark.integration

PROGRAM = "import os; print(os.environ.get('OMP_NUM_THREADS'))"


@pytest.mark.parametrize(("own", "shown"), [(None, "2"), ("7", "7")])
def test_members_share_the_cores(
    own: str | None, shown: str, tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(5))
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    if own is not None:
        monkeypatch.setenv("OMP_NUM_THREADS", own)
    with local_swarm({"mean": np.zeros(1)}, ["alice", "bob"], folder=tmp_path, rpc=chain_url):
        assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).strip() == shown
    assert os.environ.get("OMP_NUM_THREADS") == own


def test_local_swarm_accepts_string_paths_and_a_metric_name(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_weights({"mean": np.zeros(1)}, "first")
    with local_swarm("first", ["alice"], metric="val_loss", folder="swarm", rpc=chain_url) as swarm:
        assert load_manifest(swarm.manifest).metric == Metric("val_loss", False, None, 0.0)
    with (
        pytest.raises(ConfigError, match="The initial model file frist does not exist"),
        local_swarm("frist", ["alice"], rpc=chain_url),
    ):
        pass


def test_draft_is_adapted_to_local_members_and_timeouts(tmp_path: Path, chain_url: str) -> None:
    (tmp_path / "draft.toml").write_text(
        f"""{MINIMAL}
        [rewards]
        token = "{FOUNDER}"
        [privacy]
        epsilon = 8
        [merge]
        rule = "weighted_mean;wire=masked"
        """
    )
    members = ["alice", "bob", "carol"]
    with local_swarm(
        {"mean": np.zeros(1, np.float32)},
        members,
        folder=tmp_path / "swarm",
        rpc=chain_url,
        draft=tmp_path / "draft.toml",
    ) as swarm:
        tried = load_manifest(swarm.manifest)
    assert (tried.name, tried.sync_interval, tried.epsilon, tried.masked) == ("digits", 20, 8.0, True)
    assert (tried.initial_members, tried.min_updates, tried.rewards, tried.rpc) == (3, 3, None, (chain_url,))
    assert (tried.collect_timeout, tried.settings) == (60, LOCAL_SETTINGS)
    with pytest.raises(ConfigError, match=r"Cannot read \S*drft\.toml"):
        local_swarm({"mean": np.zeros(1)}, members, rpc=chain_url, draft=tmp_path / "drft.toml").__enter__()


def test_missing_chain_dependency_error_gives_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extras, "find_spec", lambda module: None if module == "eth" else module)
    with pytest.raises(
        ConfigError, match=r"Required packages are not installed: eth\. Install with: .* 'swarmp2p\[chain\]'$"
    ):
        local_swarm({}, ["alice"]).__enter__()
