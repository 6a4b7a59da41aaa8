"""Messages for the settings of GPU containers, clusters and services. Files stand in for the kernel's."""

import logging
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmp2p.sandbox import apptainer, bubblewrap, host_paths, host_restrictions
from swarmp2p.sandbox.job import describe_enclosing_slurm_job


@pytest.fixture
def limit(tmp_path, monkeypatch):
    """The file with the limit on network namespaces, on a machine that has every program."""
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(host_restrictions, "MAX_NETWORK_NAMESPACES_PATH", tmp_path / "limit")
    return tmp_path / "limit"


@pytest.mark.parametrize(
    ("error", "mount", "hint"),
    [
        ("Can't mount proc on /newroot/proc", "/proc/driver/nvidia/params", "--disable-hook"),
        ("Can't mount proc on /newroot/proc", "/proc/kcore", "mounts cover /proc/kcore. In a container"),
        ("Creating new namespace failed (ENOSPC)", "/proc/kcore", "user.max_net_namespaces"),
    ],
)
def test_the_hint_names_what_stops_bubblewrap(limit, tmp_path, monkeypatch, error, mount, hint):
    monkeypatch.setattr(host_paths, "mount_points", lambda: {*map(Path, ["/proc", "/proc/fs/nfsd", mount])})
    monkeypatch.setattr(bubblewrap, "_run_empty_sandbox", lambda: SimpleNamespace(returncode=1, stderr=error))
    assert hint in bubblewrap.sandbox_unavailable_reason.__wrapped__()[1]


def test_apptainer_needs_network_namespaces(limit):
    limit.write_text("1000\n")
    assert apptainer.unavailable_reason() is None
    limit.write_text("0\n")
    assert "user.max_net_namespaces" in apptainer.unavailable_reason()[1]


@pytest.mark.parametrize("devices", [["/dev/nvidia0"], ["/dev/nvidia0", "/dev/nvidia-uvm"]])
def test_a_missing_cuda_device_file_is_reported_once(tmp_path, monkeypatch, caplog, devices):
    monkeypatch.setattr("shutil.which", lambda name: None)
    monkeypatch.setattr(bubblewrap, "NVIDIA_DRIVER_PROC_PATH", tmp_path)
    monkeypatch.setattr(bubblewrap, "glob", lambda pattern: devices)
    bubblewrap._warn_of_missing_cuda_device.cache_clear()
    with caplog.at_level(logging.WARNING):
        bubblewrap.gpu_devices(), bubblewrap.gpu_devices()
    assert caplog.text.count("nvidia-modprobe -u") == (len(devices) == 1)


def test_srun_inside_a_job_is_reported():
    assert "step of job 7" in describe_enclosing_slurm_job(["/usr/bin/srun", "-n1"], {"SLURM_JOB_ID": "7"})
    assert describe_enclosing_slurm_job(["srun"], {}) is None
    assert describe_enclosing_slurm_job(["srun", "--jobid=7"], {"SLURM_JOB_ID": "7"}) is None
