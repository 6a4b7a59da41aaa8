"""Shuts a program in, by bubblewrap: it reads its files, the member's data and Python, and writes its results. It has no
network, no key, and sees no other process."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache
from glob import glob
from pathlib import Path

from swarmp2p.core.errors import ConfigError

PACKAGE = Path(__file__).parents[1]
SYSTEM = (
    "/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/etc/alternatives", "/etc/ld.so.cache", "/etc/localtime",
    "/sys/devices/system/cpu",
)  # fmt: skip
GPUS = ("/dev/nvidia*", "/dev/kfd", "/dev/dri")
PASSED = re.compile(
    r"(?!.*(KEY|TOKEN|SECRET|PASS))(LANG|LANGUAGE|TZ|LD_LIBRARY_PATH|KERAS_BACKEND|PYTHONDONTWRITEBYTECODE"
    r"|NVIDIA_VISIBLE_DEVICES|(LC|OMP|MKL|OPENBLAS|CUDA|HIP|ROCR|PYTORCH|XLA)_\w+)"
)
"""The variables that a program gets. Others may hold passwords."""
UNCONFINED = "Or give --unconfined: then the program can read your key and all your files, and reach the network."
_SHUT = ("--unshare-all", "--die-with-parent", "--new-session", "--cap-drop", "ALL")
_OWN = ("--proc", "/proc", "--dev", "/dev", "--tmpfs", "/tmp")


def environment() -> dict[str, str]:
    """Of a program, confined or not."""
    passed = {name: value for name, value in os.environ.items() if PASSED.fullmatch(name)}
    path = f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin"
    return passed | {"PATH": path, "USER": "member", "PYTHONUNBUFFERED": "1", "HF_HUB_OFFLINE": "1"}


@cache
def why_not() -> tuple[str, str] | None:
    """Why this machine confines no program, and the mend; None: it does."""
    tool = shutil.which("bwrap")
    if tool is None:
        return "bubblewrap is not installed", "Install it: sudo apt-get install bubblewrap."
    command = [tool, *_SHUT, *_OWN, *_system(), "true"]
    tried = subprocess.run(command, capture_output=True, text=True, env=environment(), check=False)
    if tried.returncode == 0:
        return None
    said = tried.stderr.strip().removeprefix("bwrap: ").partition("\n")[0].rstrip(".")
    return (
        f"bubblewrap may not run here ({said})",
        "Have this machine allow it user namespaces, as most containers do not.",
    )


def require() -> None:
    """Raises ConfigError: this machine confines no program."""
    if (why := why_not()) is not None:
        raise ConfigError(f"The program cannot be confined: {why[0]}.", f"{why[1]} {UNCONFINED}")


def python_paths() -> list[Path]:
    """Where this interpreter and its packages are: often in somebody's home. Not the current folder, nor the checkout
    around this package."""
    around = {Path.cwd(), PACKAGE.parent}
    installed = [Path(each) for each in sys.path if each and (Path(each) not in around or each.endswith("-packages"))]
    found = [Path(sys.base_prefix), Path(sys.prefix), *installed, PACKAGE]
    program = Path(sys.executable)
    while program.is_symlink():  # each link on the way to it has to be there
        program = Path(os.path.normpath(program.parent / program.readlink()))
        found.append(program.parent)
    return [path for path in dict.fromkeys(found) if path.is_absolute() and path.exists() and path != Path("/")]


def confined(
    command: Sequence[str],
    folder: Path,
    read: Mapping[Path, Path],
    written: Mapping[Path, Path],
    hidden: Collection[Path],
) -> list[str]:
    """The command that runs this one in a folder of which it sees only what is named.

    Args:
        read, written: what is to be seen at each place.
        hidden: folders that are empty there, should they lie within what is read.
    """
    seen = [path for path in python_paths() if not path.is_relative_to("/usr")]
    shown = {path: path for path in seen} | dict(read)
    mounts = {place: ["--ro-bind", str(source)] for place, source in shown.items()}
    mounts |= {place: ["--bind", str(source)] for place, source in written.items()}
    empty = {folder} - shown.keys()  # an environment may have been made in the folder itself
    for place, source in (shown | dict(written) | {Path("/usr"): Path("/usr")}).items():
        there = source.resolve()
        empty |= {place / path.relative_to(there) for path in hidden if path.is_relative_to(there) and path.is_dir()}
    words = [shutil.which("bwrap") or "bwrap", *_SHUT, *_OWN, *_system()]
    # The outer ones first, which would else cover those within.
    for place, how in sorted((mounts | {place: ["--tmpfs"] for place in empty}).items()):
        words += [*how, str(place)]
    gpus = [device for pattern in GPUS for device in glob(pattern)]
    words += [word for device in gpus for word in ("--dev-bind", device, device)]
    words += ["--ro-bind", "/sys", "/sys"] if gpus else []
    # Else what is written beside the folders would be lost without a word.
    return [*words, "--remount-ro", str(folder), "--remount-ro", "/", "--chdir", str(folder), "--", *command]


def _system() -> Iterator[str]:
    for path in SYSTEM:
        if os.path.islink(path) and not path.startswith("/etc"):
            yield from ("--symlink", os.readlink(path), path)
        else:
            yield from ("--ro-bind-try", path, path)
