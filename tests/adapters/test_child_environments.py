"""Secrets and unusable cluster settings do not reach scripts, apps and installers."""

import subprocess
from unittest.mock import Mock

import pytest

from swarmp2p import ConfigError
from swarmp2p.project import migration
from swarmp2p.sandbox import requirements
from swarmp2p.sandbox.bubblewrap import script_environment_variables

NODE_SECRETS = {"SWARMP2P_PASSWORD", "SWARMP2P_RPC", "SWARMP2P_IPFS_AUTH"}


@pytest.fixture
def failing_child(monkeypatch):
    for name in (*NODE_SECRETS, "SITE_SETTING"):
        monkeypatch.setenv(name, "made-up")
    monkeypatch.setattr(subprocess, "run", run := Mock(return_value=subprocess.CompletedProcess([], 1, b"", "")))
    return run


def assert_lacks_only_secrets(child):
    assert child.call_args.kwargs["env"].keys() & {*NODE_SECRETS, "SITE_SETTING"} == {"SITE_SETTING"}


def test_an_app_is_converted_without_the_nodes_secrets(failing_child, monkeypatch, tmp_path):
    monkeypatch.setattr(migration, "require_package_extra_installed", Mock())
    with pytest.raises(ConfigError, match="failed before it started"):
        migration.migrate_flower_app(tmp_path / "project", tmp_path, "", ignore_sampling=False)
    assert_lacks_only_secrets(failing_child)


@pytest.mark.parametrize("pip", ["installed", None], ids=["pip", "uv"])
def test_packages_are_installed_without_the_nodes_secrets(failing_child, monkeypatch, tmp_path, pip):
    monkeypatch.setattr(requirements, "find_spec", lambda _: pip)
    with pytest.raises(ConfigError, match="Could not install"):
        requirements._install_pinned_packages("", "requirements.txt", tmp_path / "packages")
    assert_lacks_only_secrets(failing_child)


@pytest.mark.parametrize("name", ["SLURM_JWT", "SLURM_SPANK_token", "SLURM_CREDENTIAL", "NCCL_NET", "NCCL_NET_PLUGIN"])
def test_cluster_tokens_and_networks_reach_a_script_only_by_their_full_name(monkeypatch, name):
    harmless = {"SLURM_JOB_ID", "NCCL_DEBUG"}
    for variable in (name, *harmless):
        monkeypatch.setenv(variable, "made-up")
    assert script_environment_variables(["SLURM_*"]).keys() & {name, *harmless} == harmless
    assert script_environment_variables([name])[name] == "made-up"
