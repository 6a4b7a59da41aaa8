"""The GPUs that a training script sees: the probe in the script's process, and the peer's validation of its report."""

import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from glob import glob
from typing import Any

from swarmp2p.sandbox.launch_plan import COMPUTE_GPU_DEVICES
from swarmp2p.sandbox.messages import DeviceReport
from swarmp2p.sandbox.untrusted_output import sanitize_line

MAX_REPORTED_GPUS = 64
_GPU_DEVICE_FILE_PATTERN = re.compile(r"/dev/(nvidia[0-9]{1,3}|kfd|dxg)")
"""The device files that stand for one NVIDIA GPU, for all AMD GPUs, and for all GPUs under WSL 2."""


@dataclass(frozen=True, slots=True)
class FrameworkDevices:
    """The GPUs that one machine learning framework finds in a training script's process."""

    name: str
    gpus: tuple[str, ...]
    """The name of each GPU. This text comes from the script, and is untrusted."""
    supports_gpus: bool
    """Whether the installed build of the framework can use GPUs at all."""


@dataclass(frozen=True, slots=True)
class ScriptDevices:
    """The GPU device files that a training script sees, and the GPUs that each of its frameworks finds."""

    files: tuple[str, ...]
    frameworks: tuple[FrameworkDevices, ...]


def find_gpu_device_files() -> list[str]:
    """Return the GPU device files that this process sees, without those that only control a driver."""
    paths = (path for pattern in COMPUTE_GPU_DEVICES for path in glob(pattern))
    return sorted(filter(_GPU_DEVICE_FILE_PATTERN.fullmatch, paths))


def _probe_torch(torch: Any) -> tuple[list[str], bool]:
    gpus = ["Apple GPU"] * torch.backends.mps.is_available()
    for backend in (torch.cuda, torch.xpu):
        gpus += map(backend.get_device_name, range(backend.device_count() if backend.is_available() else 0))
    return gpus, bool(gpus or torch.backends.cuda.is_built() or getattr(torch.version, "xpu", None))


def _probe_tensorflow(tensorflow: Any) -> tuple[list[str], bool]:
    gpus = [device.name for device in tensorflow.config.get_visible_devices("GPU")]
    return gpus, bool(gpus or tensorflow.test.is_built_with_gpu_support())


def _probe_jax(jax: Any) -> tuple[list[str], bool]:
    gpus = [device.device_kind for device in jax.local_devices() if device.platform != "cpu"]
    return gpus, bool(gpus) or any(name.startswith("jax_plugins.") for name in [*sys.modules])


_PROBES: Mapping[str, tuple[str, Callable[[Any], tuple[list[str], bool]]]] = {
    "PyTorch": ("torch", _probe_torch),
    "TensorFlow": ("tensorflow", _probe_tensorflow),
    "JAX": ("jax", _probe_jax),
}
"""For each framework, its module and a function that returns its GPUs and whether its build supports any."""


def find_visible_devices() -> DeviceReport:
    """Return the report of a training script about its devices. Only frameworks that it has imported are asked."""
    frameworks = {}
    for name, (module, probe) in _PROBES.items():
        if sys.modules.get(module) is not None:
            try:
                frameworks[name] = probe(sys.modules[module])
            except Exception:  # A driver that cannot start must not fail a script that trains on the CPU.
                frameworks[name] = [], True
    return DeviceReport(find_gpu_device_files(), frameworks)


def parse_device_report(report: DeviceReport) -> ScriptDevices:
    """Sanitize an untrusted report from `find_visible_devices`. Only the names of GPUs remain the script's own text."""
    files = sorted({*filter(_GPU_DEVICE_FILE_PATTERN.fullmatch, report.files[:MAX_REPORTED_GPUS])})
    reported, frameworks = report.frameworks, []
    for name in filter(reported.__contains__, _PROBES):
        gpus, supports_gpus = reported[name]
        names = (sanitize_line(gpu, 60) for gpu in gpus[:MAX_REPORTED_GPUS])
        frameworks.append(FrameworkDevices(name, (*names,), supports_gpus))
    return ScriptDevices((*files,), (*frameworks,))
