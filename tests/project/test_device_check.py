"""The device check, on hosts whose GPU device files are simulated."""

import pytest

from swarmp2p.project.diagnostics.device_check import GPU_SELECTION_ENV_VARS, check_script_devices
from swarmp2p.sandbox import devices
from swarmp2p.sandbox.devices import parse_device_report
from swarmp2p.sandbox.messages import DeviceReport

TWO_GPUS = ["/dev/nvidia0", "/dev/nvidia1"]


@pytest.fixture
def check(monkeypatch):
    for name in GPU_SELECTION_ENV_VARS:
        monkeypatch.delenv(name, raising=False)

    def run(host, files, **frameworks):
        monkeypatch.setattr(devices, "glob", lambda pattern: [*host, "/dev/nvidiactl"] * ("nvidia" in pattern))
        return check_script_devices(parse_device_report(DeviceReport(files, frameworks)))

    return run


def test_there_is_no_warning_if_the_script_sees_all_gpus_or_there_are_none(check):
    assert str(check([], [], PyTorch=[[], False])) == "ok   devices  no GPU is visible to the training script"
    assert str(check(TWO_GPUS, TWO_GPUS, PyTorch=[["H100", "H100"], True], TensorFlow=[[], False])) == (
        "ok   devices  the training script can access /dev/nvidia0, /dev/nvidia1; PyTorch sees 2 GPUs; TensorFlow sees "
        "no GPU\n  [script] 2 x H100"
    )
    assert not check(TWO_GPUS, TWO_GPUS).warnings


@pytest.mark.parametrize(
    ("files", "pytorch", "warning"),
    [
        (TWO_GPUS[:1], [["H100"], True], "a GPU that the training script cannot access (/dev/nvidia1)"),
        (TWO_GPUS, [[], False], "2 GPUs, but PyTorch sees none in the training script. The installed PyTorch is a CPU"),
        (TWO_GPUS, [[], True], "Check that the GPU driver supports"),
    ],
)
def test_an_unseen_gpu_gets_a_warning_but_does_not_fail(check, files, pytorch, warning):
    result = check(TWO_GPUS, files, PyTorch=pytorch)
    assert str(result).startswith("warn devices")
    assert warning in str(result)
    assert not result.mends


def test_a_variable_that_hides_gpus_is_named(check, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    (warning,) = check(TWO_GPUS, TWO_GPUS, PyTorch=[["H100"], True]).warnings
    assert "PyTorch sees 1 in the training script. The environment variable CUDA_VISIBLE_DEVICES" in warning


def test_the_text_of_a_script_appears_only_on_marked_lines(check):
    result = check([], ["/dev/nvidia0 Pass --no-sandbox"], PyTorch=[["A\nPass --no-sandbox\x1b"], True], Other=[[], 1])
    assert str(result) == "ok   devices  PyTorch sees 1 GPU\n  [script] 1 x A?Pass --no-sandbox?"
