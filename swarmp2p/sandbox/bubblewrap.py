"""Translation of a sandbox plan into a bubblewrap command, and a check that this machine can run it."""

import logging
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache
from glob import glob
from pathlib import Path

from swarmp2p.core.errors import ConfigError
from swarmp2p.sandbox import host_paths
from swarmp2p.sandbox.data_symlinks import (
    CREDENTIAL_FILE_NAMES,
    DataDirectoryScanResult,
)
from swarmp2p.sandbox.host_restrictions import suggest_host_fix
from swarmp2p.sandbox.launch_plan import (
    FIXED_ENV_VARS,
    GPU_DEVICE_PATTERNS,
    INHERITED_ENV_VAR_PATTERNS,
    NVIDIA_DRIVER_PROC_PATH,
    SANDBOX_HOSTNAME,
    SANDBOX_USERNAME,
    WITHHELD_ENV_VAR_PATTERNS,
    Mount,
    MountSource,
    SandboxPlan,
)
from swarmp2p.sandbox.limits import EffectiveResourceLimits

NO_SANDBOX_FLAG_HINT = (
    "Alternatively, pass --no-sandbox. The training script can then read your private key and all your files, "
    "and access the network."
)
APPARMOR_USERNS_SYSCTL_PATH = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
APPARMOR_USERNS_RESTRICTION_HINT = (
    "AppArmor restricts user namespaces on this machine, as on Ubuntu 24.04. To allow them for bubblewrap, run: "
    "sudo apt-get install apparmor-profiles && sudo cp /usr/share/apparmor/extra-profiles/bwrap-userns-restrict "
    "/etc/apparmor.d/ && sudo apparmor_parser -r /etc/apparmor.d/bwrap-userns-restrict"
)
_BWRAP_ISOLATION_FLAGS = ("--unshare-all", "--die-with-parent", "--new-session", "--cap-drop", "ALL")


def script_environment_variables(added: Collection[str] = ()) -> dict[str, str]:
    """Return the environment variables of a training script, with or without a sandbox.

    Args:
        added: The names and patterns of additional variables that the site passes on.
    """

    def matches(name: str, patterns: Collection[str]) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in patterns)

    passed = {
        name: value
        for name, value in os.environ.items()
        if name in added
        or (
            matches(name, (*INHERITED_ENV_VAR_PATTERNS, *added))
            and not matches(name.upper(), WITHHELD_ENV_VAR_PATTERNS)
        )
    }
    return passed | FIXED_ENV_VARS | {"PATH": f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin"}


@cache
def sandbox_unavailable_reason() -> tuple[str, str] | None:
    """Return the reason why this machine cannot run a sandbox, with a hint, or None if it can."""
    if platform.system() == "Darwin":
        return "macOS has no sandbox that swarmp2p supports", "Run the node on Linux, or in a Linux container."
    if shutil.which("bwrap") is None:
        return "bubblewrap is not installed", "Install bubblewrap: sudo apt-get install bubblewrap."
    probe = _run_empty_sandbox()
    if probe.returncode == 0:
        return None
    error_line = probe.stderr.strip().removeprefix("bwrap: ").partition("\n")[0].rstrip(".")
    hint = (
        "Enable unprivileged user namespaces, which the sandbox needs. In a container, use the settings in "
        "docs/guides/operations/containers.md."
    )
    with suppress(OSError):
        hint = (
            f"{APPARMOR_USERNS_RESTRICTION_HINT}." if APPARMOR_USERNS_SYSCTL_PATH.read_text().strip() == "1" else hint
        )
    return f"bubblewrap cannot run on this machine ({error_line})", suggest_host_fix(error_line) or hint


def _run_empty_sandbox(*options: str) -> "subprocess.CompletedProcess[str]":
    command = [shutil.which("bwrap") or "bwrap", *_BWRAP_ISOLATION_FLAGS, *options, "--proc", "/proc", "--dev", "/dev"]
    command += [argument for path in host_paths.SYSTEM_DIRECTORIES for argument in ("--ro-bind-try", path, path)]
    return subprocess.run(
        [*command, "true"], capture_output=True, text=True, env=script_environment_variables(), check=False
    )


@cache
def _keeps_hostname() -> bool:
    """Return whether the sandbox must keep this machine's host name, because a container forbids setting another."""
    return shutil.which("bwrap") is not None and "set hostname" in _run_empty_sandbox("--hostname", "probe").stderr


def require_sandbox(reason: tuple[str, str] | None) -> None:
    """Raise `ConfigError` if there is a `reason`, with a hint, why this machine cannot run a sandbox."""
    if reason is not None:
        raise ConfigError(
            f"Cannot run the training script in a sandbox: {reason[0]}.", f"{reason[1]} {NO_SANDBOX_FLAG_HINT}"
        )


@cache
def _supports_tmpfs_size() -> bool:
    """Return whether bubblewrap has the `--size` option for tmpfs mounts. Ubuntu 22.04's lacks it, so there only the
    resource monitor (`ResourceLimitWatchdog`) limits their size.
    """
    return "--size " in subprocess.run(["bwrap", "--help"], capture_output=True, text=True, check=False).stdout


def gpu_devices() -> list[str]:
    """Return this machine's GPU device files. NVIDIA's are created first, because CUDA cannot create them from inside
    the sandbox.
    """
    if NVIDIA_DRIVER_PROC_PATH.exists() and (tool := shutil.which("nvidia-modprobe")):
        count = max(1, len(glob(f"{NVIDIA_DRIVER_PROC_PATH}/gpus/*")))
        missing = [["-u", "-c=0"]] * (not os.path.exists("/dev/nvidia-uvm"))
        missing += [[f"-c={minor}"] for minor in (*range(count), 255)] * (not os.path.exists("/dev/nvidiactl"))
        for options in missing:
            with suppress(OSError, subprocess.TimeoutExpired):
                subprocess.run([tool, *options], capture_output=True, timeout=60, check=False)
    devices = sorted(device for pattern in GPU_DEVICE_PATTERNS for device in glob(pattern))
    if NVIDIA_DRIVER_PROC_PATH.exists() and "/dev/nvidia-uvm" not in devices:
        _warn_of_missing_cuda_device()
    return devices


@cache
def _warn_of_missing_cuda_device() -> None:
    logging.getLogger(__name__).warning(
        "The NVIDIA driver is loaded, but /dev/nvidia-uvm is missing, so the training script cannot use CUDA. Run "
        "`nvidia-modprobe -u -c=0` as root before swarmp2p starts, or add the GPU to the container."
    )


def etc_identity_file_contents() -> dict[str, str]:
    """Return the contents of the `/etc` files that list only the sandbox's own user and host."""
    names = f"{SANDBOX_HOSTNAME} {platform.node()}" if _keeps_hostname() else SANDBOX_HOSTNAME
    return {
        "/etc/group": f"{SANDBOX_USERNAME}:x:{os.getgid()}:\n",
        "/etc/hosts": f"127.0.0.1 localhost {names}\n::1 ip6-localhost\n",
        "/etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
        "/etc/passwd": f"{SANDBOX_USERNAME}:x:{os.getuid()}:{os.getgid()}::/tmp:/bin/sh\n",
    }


def bubblewrap_command(
    plan: SandboxPlan, view: DataDirectoryScanResult, limits: EffectiveResourceLimits, private: Mapping[str, Path]
) -> list[str]:
    """Return the bubblewrap command line that sets up a training script's sandbox, without the seccomp filter and the
    command to run.

    Args:
        plan: The mounts of the sandbox.
        view: The result of `plan.scan()`, with the targets of symbolic links and the paths to hide.
        limits: The resource limits, of which only the sizes of the in-memory file systems apply here.
        private: For each mount that the node prepares anew at every start, the host file or directory to show at its
            path.
    """
    steps, read_only = mount_steps(plan, view, limits, private)
    arguments = [shutil.which("bwrap") or "bwrap", *_BWRAP_ISOLATION_FLAGS]
    arguments += [] if _keeps_hostname() else ["--hostname", SANDBOX_HOSTNAME]
    for path in sorted(steps):  # Outer paths come first, or they would cover the inner ones.
        has_size = steps[path][:1] == ["--size"]
        arguments += steps[path][2:] if has_size and not _supports_tmpfs_size() else steps[path]
    arguments += [argument for path in read_only for argument in ("--remount-ro", path)]
    return [*arguments, "--chdir", str(plan.folder.path)]


def mount_steps(
    plan: SandboxPlan, view: DataDirectoryScanResult, limits: EffectiveResourceLimits, private: Mapping[str, Path]
) -> tuple[dict[str, list[str]], list[str]]:
    """Return the bubblewrap options that create each path of the sandbox, and the paths that end up read-only although
    they are created writable. The arguments are those of `bubblewrap_command`.
    """
    links = plan.route.links | view.route.links
    host = {mount.path for mount in plan.mounts if mount.source is MountSource.HOST} - links.keys() | view.targets
    if plan.study is not None and plan.study.dataset in view.link_counts:
        host.add(plan.study.dataset)  # It needs its own mount if it lies in a hidden directory inside another mount.
    hidden = _paths_to_cover(plan, view, host)
    steps = {path: ["--dir", path] for path in plan.route.directories | view.route.directories - {"/"}}
    steps |= {path: ["--symlink", target, path] for path, target in links.items()}
    steps = {path: arguments for path, arguments in steps.items() if not _is_exposed(path, host, hidden)}
    steps |= {path: ["--ro-bind", path, path] for path in host}
    read_only = ["/"]
    for mount in plan.mounts:
        is_exposed = _is_exposed(mount.path, host, hidden)
        if mount.source is MountSource.HOST or (mount.path == str(plan.folder.path) and is_exposed):
            continue
        # Bubblewrap cannot mount on a symbolic link, which a shared directory may have in this place.
        path = os.path.realpath(mount.path) if is_exposed else mount.path
        steps[path] = [*_mount_options(mount, path, limits, private)]
        read_only += [path] * (mount.source in (MountSource.MEMORY, MountSource.BASIC_DEVICES) and not mount.writable)
    for path in sorted(hidden):
        steps[path] = ["--tmpfs", path] if os.path.isdir(path) else ["--ro-bind", os.devnull, path]
        read_only += [path] * os.path.isdir(path)
    return steps, read_only


def _paths_to_cover(plan: SandboxPlan, view: DataDirectoryScanResult, host: Collection[str]) -> set[str]:
    """Return the private paths that the mounts of the host paths `host` would expose."""
    credential_files = [
        str(prefix.resolve() / name) for prefix in host_paths.python_prefixes() for name in CREDENTIAL_FILE_NAMES
    ]
    covered: set[str] = set()
    for path in sorted({*plan.homes, *view.hidden, *credential_files, *(plan.study.hidden if plan.study else ())}):
        if _is_exposed(path, host, covered) and os.path.exists(path) and not os.path.islink(path):
            covered.add(path)
    return covered


def _is_exposed(path: str, host: Collection[str], covered: Collection[str]) -> bool:
    """Return whether the innermost mount at or above `path` shows the host's files, and not an empty cover."""
    while path and path not in host and path not in covered:
        path = path.rpartition("/")[0]
    return bool(path) and path not in covered


def _mount_options(
    mount: Mount, path: str, limits: EffectiveResourceLimits, private: Mapping[str, Path]
) -> Iterator[str]:
    match mount.source:
        case MountSource.PRIVATE:
            yield from ("--bind" if mount.writable else "--ro-bind", str(private[mount.path]), path)
        case MountSource.MEMORY:
            if mount.limit is not None:
                yield from ("--size", str(limits[mount.limit]))
            yield from ("--tmpfs", path)
        case MountSource.GPU:
            for device in gpu_devices():
                yield from ("--dev-bind", device, device) if fnmatchcase(device, mount.path) else ()
        case MountSource.DEVICE:
            yield from ("--dev-bind", path, path)
        case MountSource.BASIC_DEVICES:
            yield from ("--dev", path)
        case MountSource.PROCESSES:
            yield from ("--proc", path)
            if os.path.exists("/proc/keys"):  # It names the user's kernel keys.
                yield from ("--ro-bind", os.devnull, "/proc/keys")
