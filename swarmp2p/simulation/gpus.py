"""Selection of the local GPUs over which a simulation spreads its members."""

import os
import re
import shutil
import subprocess
from collections.abc import Sequence

from swarmp2p.core.errors import ConfigError

VISIBLE_GPUS_ENV_VAR = "CUDA_VISIBLE_DEVICES"
"""The variable that limits a process to some GPUs. AMD's ROCm reads it too."""


def visible_gpus() -> list[str]:
    """Return the value of `CUDA_VISIBLE_DEVICES` that selects each GPU that this process may use.

    No framework is imported. Without the variable, as set by a job scheduler for example, NVIDIA's driver is asked.
    """
    if (listed := os.environ.get(VISIBLE_GPUS_ENV_VAR)) is not None:
        return [name for name in map(str.strip, listed.split(",")) if name and not name.startswith("-")]
    if (program := shutil.which("nvidia-smi")) is None:
        return []
    listing = subprocess.run([program, "--list-gpus"], capture_output=True, text=True, check=False).stdout
    return re.findall(r"^GPU (\d+):", listing, re.MULTILINE)


def select_gpus(selection: str | Sequence[int]) -> list[str]:
    """Return the value of `CUDA_VISIBLE_DEVICES` for each selected GPU.

    Args:
        selection: "all", or the numbers of visible GPUs as PyTorch counts them, such as `[0, 2]` or "0,2".

    Raises:
        ConfigError: If the selection is malformed, or names a GPU that is not visible.
    """
    visible = visible_gpus()
    if not visible:
        raise ConfigError(
            "Cannot spread the members over GPUs, because no GPU was found.",
            f"Check that `nvidia-smi` lists your GPUs, or list them in {VISIBLE_GPUS_ENV_VAR}, as in "
            f"{VISIBLE_GPUS_ENV_VAR}=0,1.",
        )
    if selection == "all":
        return visible
    numbers = selection.split(",") if isinstance(selection, str) else selection
    by_number = {str(number): name for number, name in enumerate(visible)}
    if not isinstance(numbers, Sequence) or not numbers or any(str(n).strip() not in by_number for n in numbers):
        raise ConfigError(
            f"Invalid selection of GPUs: {selection!r}.",
            f'Pass "all", or a list of GPU numbers from 0 to {len(visible) - 1}.',
        )
    return [by_number[str(number).strip()] for number in numbers]


def gpu_variables(gpus: Sequence[str], member: int, ranks: int = 1) -> dict[str, str]:
    """Return the environment variables that give a member its turn of `gpus`, with one GPU for each of its ranks."""
    own = dict.fromkeys(gpus[(member * ranks + rank) % len(gpus)] for rank in range(ranks)) if gpus else {}
    return {VISIBLE_GPUS_ENV_VAR: ",".join(own)} if own else {}
