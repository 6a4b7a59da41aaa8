"""The check that compares the GPUs that a training script sees with those of this machine."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.sandbox.devices import FrameworkDevices, ScriptDevices, find_gpu_device_files
from swarmp2p.sandbox.untrusted_output import prefixed_script_output_lines

GPU_SELECTION_ENV_VARS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


@dataclass(frozen=True, slots=True)
class DeviceCheckResult(CheckResult):
    """The result of the device check. It never fails, because a script can train on the CPU."""

    warnings: tuple[str, ...] = ()
    host_gpu_files: tuple[str, ...] = ()
    script_gpu_files: tuple[str, ...] = ()
    frameworks: tuple[FrameworkDevices, ...] = ()

    def __str__(self) -> str:
        gpus: tuple[str, ...] = max((framework.gpus for framework in self.frameworks), key=len, default=())
        names = Counter(gpus)
        lines = [line for name, count in names.items() for line in prefixed_script_output_lines(f"{count} x {name}")]
        lines += [f"Warning: {warning}" for warning in self.warnings]
        return "\n  ".join([f"{'warn' if self.warnings else 'ok':<5}{self.what:<9}{self.said}", *lines])


def check_script_devices(
    seen: ScriptDevices, site_devices: Sequence[str] = (), *, is_job: bool = False
) -> DeviceCheckResult:
    """Describe the devices that a training script has reported, with a warning for each GPU problem.

    Args:
        seen: The script's report.
        site_devices: The further devices that this site has added to the sandbox.
        is_job: Whether the script ran as a cluster job, so that this machine's GPUs do not matter.
    """
    host_files, accessible = [] if is_job else find_gpu_device_files(), [*seen.files, *site_devices]
    finds_gpus = any(framework.gpus for framework in seen.frameworks)
    parts = [f"the training script can access {', '.join(accessible)}"] if accessible else []
    if not (accessible or finds_gpus):
        parts.append("no GPU is visible to the training script")
    else:
        parts += [f"{framework.name} sees {_count_gpus(len(framework.gpus))}" for framework in seen.frameworks]
    warnings = (*_explain_unseen_gpus(host_files, seen),)
    return DeviceCheckResult("devices", "; ".join(parts), (), warnings, (*host_files,), seen.files, seen.frameworks)


def _count_gpus(count: int) -> str:
    return f"{count or 'no'} GPU{'s' * (count > 1)}"


def _explain_unseen_gpus(host_files: Sequence[str], seen: ScriptDevices) -> Iterator[str]:
    if missing := [path for path in host_files if path not in seen.files]:
        yield (
            f"This machine has a GPU that the training script cannot access ({', '.join(missing)}). Check the "
            f"settings of the sandbox, and of any job that runs the script."
        )
        return
    # AMD's and WSL's device files do not tell how many GPUs there are.
    count = sum("nvidia" in path for path in host_files) or min(1, len(host_files))
    # A script may import a second framework only to load data, so one that sees all GPUs is enough.
    if any(len(framework.gpus) >= count for framework in seen.frameworks):
        return
    selection = [name for name in GPU_SELECTION_ENV_VARS if name in os.environ]
    for framework in seen.frameworks:
        if not framework.supports_gpus:
            hint = f"The installed {framework.name} is a CPU-only build. Install a build with GPU support."
        elif selection:
            hint = f"The environment variable {selection[0]} selects which GPUs it may use."
        else:
            hint = (
                f"Check that the GPU driver supports the installed build of {framework.name}. If the driver's "
                f"libraries are outside the system directories, list them under sandbox_paths in data/own.toml."
            )
        yield (
            f"This machine has {_count_gpus(count)}, but {framework.name} sees {len(framework.gpus) or 'none'} in the "
            f"training script. {hint}"
        )
