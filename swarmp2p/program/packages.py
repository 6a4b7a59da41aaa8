"""Installs what a program's requirements.txt names, for that program alone: wheels with the agreed hashes, from wherever pip
takes packages on this machine. Nothing is built, and none of it runs in the peer's process."""

import hashlib
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from glob import glob
from importlib.util import find_spec
from pathlib import Path

from swarmp2p.core.errors import ConfigError
from swarmp2p.program.confinement import GPUS
from swarmp2p.terms.program import Program

REQUIREMENTS, WITHOUT_GPU = "requirements.txt", "requirements-cpu.txt"
HOW = "uv pip compile --universal --generate-hashes"
_LINE = re.compile(
    r"(?P<pin>[A-Za-z0-9][\w.-]*(\[[\w.,-]+\])?==[\w.+!]+)\s*(;[\w\s.'\"<>=!()~*]+?)?(\s+--hash=sha256:[0-9a-f]{64})+",
    re.ASCII,
)


def pinned(program: Program, name: str = REQUIREMENTS) -> list[str]:
    """The lines of one of its files, each a package. Raises ConfigError: one has no version or hash, or says where to take
    it from."""
    text = program.files.get(name, b"").decode(errors="replace").replace("\r\n", "\n").replace("\\\n", " ")
    lines = [" ".join(line.partition("#")[0].split()) for line in text.split("\n")]
    for line in filter(None, lines):
        if not _LINE.fullmatch(line):
            raise ConfigError(
                f"program/{name} has {line!r:.80}, which is no package with its version and hashes.",
                f"Write the file with `{HOW}`: it names no index and no URL.",
            )
        if re.match(r"swarmp2p\W", line, re.IGNORECASE):
            raise ConfigError(f"program/{name} names swarmp2p.", "Take it out: a program uses that of its node.")
    return [line for line in lines if line]


def packages_of(program: Program, name: str = REQUIREMENTS) -> list[str]:
    """Their names and versions. Raises as `pinned`."""
    return [found["pin"] for line in pinned(program, name) if (found := _LINE.fullmatch(line))]


def installed(program: Program, within: Path, say: Callable[[str], None]) -> Path | None:
    """The folder with a program's packages, which is made unless it is there; None: it names none. Raises ConfigError."""
    name = WITHOUT_GPU if WITHOUT_GPU in program.files and not any(map(glob, GPUS[:2])) else REQUIREMENTS
    lines = "".join(f"{line}\n" for line in pinned(program, name))
    if not lines:
        return None
    folder = within / hashlib.sha256(f"{sys.implementation.cache_tag}\n{lines}".encode()).hexdigest()[:16]
    if folder.is_dir():
        return folder
    say(f"Installing what program/{name} names …")
    begun, listed = folder.with_suffix(".part"), folder.with_suffix(".txt")
    shutil.rmtree(begun, ignore_errors=True)
    begun.mkdir(parents=True)
    listed.write_text(lines)
    pip = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check"]
    if find_spec("pip") is None:  # an environment that uv made
        pip = [shutil.which("uv") or "uv", "pip", "install", "--python", sys.executable]
    strictly = ["--quiet", "--require-hashes", "--only-binary", ":all:", "--no-deps", "--target", str(begun)]
    try:
        done = subprocess.run([*pip, *strictly, "-r", str(listed)], capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise ConfigError("There is no pip to install the program's packages.", "Install pip, or uv.") from None
    if done.returncode:
        said = " ".join(done.stderr.split())
        if len(said) > 1200:  # pip has the cause first or last
            said = f"{said[:600]} … {said[-600:]}"
        raise ConfigError(
            f"What program/{name} names cannot be installed: {said}",
            "See to it that pip reaches your organisation's index, and that there are wheels for this machine.",
        )
    begun.rename(folder)
    return folder
