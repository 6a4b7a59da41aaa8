"""Checks for the optional dependencies that a command or an adapter needs, with installation hints."""

import shlex
import sys
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from swarmp2p.core.errors import ConfigError

TORCH_EXTRAS = {"torch", "transformers", "lightning"}
"""The extras that install PyTorch, whose default build takes 3 GB, nearly all of it for GPU support."""
OVERRIDES_FILE = Path(__file__).parents[1] / "overrides.txt"
"""The dependency versions that uv installs in place of those that need a compiler."""


def require_package_extra_installed(extra: str, *modules: str) -> None:
    """Check that `modules`, which the package extra `extra` provides, are installed.

    Raises:
        ConfigError: A module is missing. The hint is the command that installs the extra for this interpreter.
    """
    missing = [module for module in modules if find_spec(module) is None]
    if missing:
        cpu_build = shlex.join([*_installer(), "torch", "--index-url", "https://download.pytorch.org/whl/cpu"])
        cpu_hint = f" If you have no GPU, install the CPU build of PyTorch first: {cpu_build}"
        raise ConfigError(
            f"Required packages are not installed: "
            f"{', '.join(missing)}.{cpu_hint * (extra in TORCH_EXTRAS and find_spec('torch') is None)}",
            f"Install with: {install_command(extra)}",
        )


def install_command(extra: str) -> str:
    """Return the shell command that adds the package extra `extra` to this Python environment."""
    overrides = ["--overrides", str(OVERRIDES_FILE)] if _uses_overrides() else []
    return shlex.join([*_installer(), *overrides, f"swarmp2p[{extra}]"])


def _installer() -> list[str]:
    if find_spec("pip") is not None and not _uses_overrides():  # Environments that uv creates have no pip.
        return [sys.executable, "-m", "pip", "install"]
    own_uv = Path(sys.executable).with_name("uv")
    return [str(own_uv) if own_uv.exists() else "uv", "pip", "install", "--python", sys.executable]


def _uses_overrides() -> bool:
    """Return whether uv installed swarmp2p with the overrides. pip would then try to compile an older fastecdsa."""
    try:
        return not metadata.version("fastecdsa").startswith("2.")
    except metadata.PackageNotFoundError:
        return False
