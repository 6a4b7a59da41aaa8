"""Installation of the packages in a training script's `requirements.txt`, for that script alone.

Only wheels with the agreed hashes are installed, from the index that pip uses on this machine. Nothing is built, and
none of the packages runs in the peer's process.
"""

import configparser
import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from contextlib import suppress
from glob import glob
from importlib.util import find_spec
from pathlib import Path

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.locks import locked
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.sandbox.launch_plan import COMPUTE_GPU_DEVICES, NVIDIA_DRIVER_PROC_PATH
from swarmp2p.sandbox.untrusted_output import sanitize_line

REQUIREMENTS_FILE, CPU_REQUIREMENTS_FILE = "requirements.txt", "requirements-cpu.txt"
PIN_REQUIREMENTS_COMMAND = "uv pip compile --universal --python-version 3.13 --generate-hashes"
"""The command that generates a requirements file with the versions and hashes that a script must name."""
_REQUIREMENT_PATTERN = re.compile(
    r"(?P<pin>[A-Za-z0-9][\w.-]*(\[[\w.,-]+\])?==[\w.+!]+)\s*(;[\w\s.'\"<>=!()~*]+?)?(\s+--hash=sha256:[0-9a-f]{64})+",
    re.ASCII,
)


def read_pinned_requirements(program: TrainingScriptBundle, name: str = REQUIREMENTS_FILE) -> list[str]:
    """Return the validated lines of one of a script's requirements files, one per package.

    Raises:
        ConfigError: If a line lacks a version or hashes, names an index or URL, or requires swarmp2p itself.
    """
    text = program.files.get(name, b"").decode(errors="replace").replace("\r\n", "\n").replace("\\\n", " ")
    lines = [" ".join(line.partition("#")[0].split()) for line in text.split("\n")]
    for line in filter(None, lines):
        if not _REQUIREMENT_PATTERN.fullmatch(line):
            raise ConfigError(
                f"Invalid line in program/{name}: {line!r:.80}. Each requirement needs a pinned version and hashes.",
                f"Generate the file with `{PIN_REQUIREMENTS_COMMAND}`. Index options and URLs are not allowed.",
            )
        if re.match(r"swarmp2p\W", line, re.IGNORECASE):
            raise ConfigError(
                f"program/{name} must not list swarmp2p.",
                "Remove that line. The training script uses the version of swarmp2p that each site has installed.",
            )
    return [line for line in lines if line]


def list_pinned_packages(program: TrainingScriptBundle, name: str = REQUIREMENTS_FILE) -> list[str]:
    """Return the `name==version` pins in a script's requirements file, or raise `ConfigError` if it is invalid."""
    return [
        match["pin"]
        for line in read_pinned_requirements(program, name)
        if (match := _REQUIREMENT_PATTERN.fullmatch(line))
    ]


def ensure_script_packages_installed(
    program: TrainingScriptBundle,
    cache_dir: Path,
    log: Callable[[str], None],
    temporary: Path | None = None,
    *,
    for_jobs: bool = False,
) -> Path | None:
    """Install a script's requirements if needed, and return their directory, or `None` if it has no requirements.

    Args:
        program: The training script.
        cache_dir: The directory that keeps the packages of approved scripts.
        log: A function that is called with a message when an installation starts.
        temporary: The directory for a new installation that must not be kept in `cache_dir`.
        for_jobs: Whether the script runs on other machines, which may have GPUs even if this one has none.

    Raises:
        ConfigError: If the requirements are invalid or cannot be installed.
    """
    has_gpu = for_jobs or NVIDIA_DRIVER_PROC_PATH.exists() or any(map(glob, COMPUTE_GPU_DEVICES))
    name = CPU_REQUIREMENTS_FILE if CPU_REQUIREMENTS_FILE in program.files and not has_gpu else REQUIREMENTS_FILE
    lines = "".join(f"{line}\n" for line in read_pinned_requirements(program, name))
    if not lines:
        return None
    digest = hashlib.sha256(f"{sys.implementation.cache_tag}\n{lines}".encode()).hexdigest()
    folder = cache_dir / digest if temporary is None or (cache_dir / digest).is_dir() else temporary / digest
    if not folder.is_dir():
        log(f"Installing the packages listed in program/{name} …")
        folder.parent.mkdir(parents=True, exist_ok=True)
        with locked(folder.parent):  # The runs of a site's studies share this directory.
            if not folder.is_dir():
                _install_pinned_packages(lines, name, folder)
    return folder


def _install_pinned_packages(lines: str, name: str, folder: Path) -> None:
    partial_dir, requirements_file = folder.with_suffix(".part"), folder.with_suffix(".txt")
    remove_tree(partial_dir)
    partial_dir.mkdir(parents=True)
    requirements_file.write_text(lines)
    pip = [sys.executable, "-P", "-m", "pip", "install", "--disable-pip-version-check"]
    variables = environment_without_node_secrets()
    wheels = f"wheels for this platform and Python {sysconfig.get_python_version()}"
    hint = f"Check that pip can reach your organization's package index, and that the index has {wheels}."
    if find_spec("pip") is None:  # Environments that uv creates have no pip.
        # uv reads the uv.toml of its working directory, which could be the founder's.
        pip = [
            shutil.which("uv") or "uv",
            "pip",
            "install",
            "--directory",
            str(folder.parent),
            "--python",
            sys.executable,
        ]
        options, variables = _pip_index_settings_for_uv()
        pip += options
        hint = f"Set your organization's package index in UV_DEFAULT_INDEX or uv.toml, and check that it has {wheels}."
    strict_options = [
        "--quiet",
        "--require-hashes",
        "--only-binary",
        ":all:",
        "--no-deps",
        "--target",
        str(partial_dir),
    ]
    try:
        command = [*pip, *strict_options, "-r", str(requirements_file)]
        process = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise ConfigError(
            "Cannot install the training script's requirements, because neither pip nor uv was found.",
            "Install pip or uv.",
        ) from None
    if process.returncode:
        remove_tree(partial_dir)
        error_text = " ".join(process.stderr.split())
        if len(error_text) > 1200:  # pip prints the cause at the start or at the end.
            error_text = f"{error_text[:600]} … {error_text[-600:]}"
        raise ConfigError(
            f"Could not install the packages listed in program/{name}: {sanitize_line(error_text, len(error_text))}",
            hint,
        )
    partial_dir.rename(folder)


def _pip_index_settings_for_uv() -> tuple[list[str], dict[str, str]]:
    """Return the options and variables that send uv to pip's index, whose settings uv does not read."""
    variables = environment_without_node_secrets()
    if variables.keys() & {"UV_DEFAULT_INDEX", "UV_INDEX", "UV_INDEX_URL", "UV_CONFIG_FILE"}:
        return [], variables
    config_dir = Path(os.path.expanduser(variables.get("XDG_CONFIG_HOME", "~/.config")))
    files = [
        "/etc/xdg/pip/pip.conf",
        "/etc/pip.conf",
        os.path.expanduser("~/.pip/pip.conf"),
        config_dir / "pip/pip.conf",
    ]
    config_file, parser = variables.get("PIP_CONFIG_FILE", ""), configparser.RawConfigParser()
    with suppress(configparser.Error, UnicodeError):
        parser.read([] if config_file == os.devnull else [*map(str, files), f"{sys.prefix}/pip.conf", config_file])
    sections = filter(parser.has_section, ("global", "install"))
    settings = {key.replace("_", "-"): value for section in sections for key, value in parser.items(section)}
    settings |= {key[4:].lower().replace("_", "-"): value for key, value in variables.items() if key.startswith("PIP_")}
    # URLs may hold passwords, so they go into variables and not into the command line.
    names = {"index-url": "UV_DEFAULT_INDEX", "extra-index-url": "UV_INDEX", "cert": "SSL_CERT_FILE"}
    uv_variables = {variable: " ".join(settings.get(key, "").split()) for key, variable in names.items()}
    uv_variables["UV_FIND_LINKS"] = ",".join(settings.get("find-links", "").split())
    is_offline = settings.get("no-index", "").lower() in ("1", "true", "yes", "on")
    return ["--no-index"] * is_offline, {name: value for name, value in uv_variables.items() if value} | variables
