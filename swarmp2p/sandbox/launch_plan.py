"""The sandbox plan, from which both the bubblewrap command and the text of the review are generated."""

import os
import platform
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from glob import glob
from pathlib import Path

from swarmp2p.common.file_names import PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import DATA_DIR, RESULTS_DIR, ProjectDir
from swarmp2p.sandbox import host_paths, seccomp
from swarmp2p.sandbox.data_symlinks import (
    DataDirectoryScanResult,
    SymlinkResolutionChain,
    is_path_too_broad_to_auto_mount,
    is_sandbox_reserved_path,
    is_within_directories,
    scan_data_directories,
)
from swarmp2p.sandbox.limits import EffectiveResourceLimits
from swarmp2p.sandbox.site_settings import LocalSandboxSettings, read_local_sandbox_settings
from swarmp2p.sandbox.study_isolation import StudyIsolation

SCRIPT_INPUT_EXCHANGE_DIR, SCRIPT_OUTPUT_EXCHANGE_DIR = "/run/swarmp2p/from-node", "/run/swarmp2p/to-node"
SANDBOX_PYTHON_PACKAGES_DIR, BYTECODE_DIR = "/run/swarmp2p/packages", "/run/swarmp2p/bytecode"
SANDBOX_PRETRAINED_MODELS_DIR = "/run/swarmp2p/models"
SANDBOX_HOSTNAME, SANDBOX_USERNAME = "sandbox", "member"
ETC_USER_AND_HOST_FILES = ("/etc/group", "/etc/hosts", "/etc/nsswitch.conf", "/etc/passwd")
COMPUTE_GPU_DEVICES = ("/dev/nvidia*", "/dev/kfd", "/dev/dxg")
GPU_DEVICE_PATTERNS = (*COMPUTE_GPU_DEVICES, "/dev/dri")
NVIDIA_DRIVER_PROC_PATH = Path("/proc/driver/nvidia")

INHERITED_ENV_VAR_PATTERNS = (
    "LANG", "LANGUAGE", "LC_*", "TZ", "LD_LIBRARY_PATH", "PYTHONDONTWRITEBYTECODE", "KERAS_BACKEND", "OMP_*", "MKL_*",
    "OPENBLAS_*", "NVIDIA_VISIBLE_DEVICES", "CUDA_*", "CUBLAS_*", "CUDNN_*", "NCCL_*", "HIP_*", "HSA_*", "ROCM_*", "ROCR_*",
    "MIOPEN_*", "PYTORCH_*", "TORCH_*", "TF_*", "JAX_*", "XLA_*",
)  # fmt: skip
WITHHELD_ENV_VAR_PATTERNS = (
    "*KEY*", "*TOKEN*", "*SECRET*", "*PASS*", "*JWT*", "*AUTH*", "*CREDENTIAL*", "*COOKIE*", "SWARMP2P_*", "TF_VAR_*",
    "TF_CLI_*", "TORCH_HOME", "TORCH_EXTENSIONS_DIR", "NCCL_NET", "NCCL_NET_PLUGIN",
)  # fmt: skip
"""The patterns of environment variables that are never passed on by prefix, in upper or lower case.

They cover likely passwords, Terraform's settings, caches that the sandbox cannot write, and the choice of a cluster's
network, which the sandbox lacks and from which NCCL would not fall back to sockets.
"""
FIXED_ENV_VARS = {"USER": SANDBOX_USERNAME, "PYTHONUNBUFFERED": "1", "HF_HUB_OFFLINE": "1"}
SANDBOX_ONLY_ENV_VARS = {"HOME": "/tmp", "GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
ENV_VAR_NAMES_SET_AT_LAUNCH = ("PATH", "PWD", "PYTHONPATH", "SWARMP2P_PEER")


class MountSource(Enum):
    """The kind of storage behind a mount in the sandbox, such as a host path or an empty in-memory file system."""

    HOST = auto()
    """The same path on the host."""
    PRIVATE = auto()
    """A file or directory that the node prepares for each start."""
    MEMORY = auto()
    """An empty file system in memory."""
    GPU = auto()
    """All devices of this machine that match the path as a pattern."""
    DEVICE = auto()
    BASIC_DEVICES = auto()
    PROCESSES = auto()


@dataclass(frozen=True, slots=True)
class Mount:
    """A mount point in the training script's sandbox. For an in-memory file system, `limit` names the resource limit
    that caps its size.
    """

    path: str
    source: MountSource
    reason: str
    writable: bool = False
    limit: str | None = None


@dataclass(frozen=True, slots=True)
class SandboxPlan:
    """The paths and devices that a sandboxed training script can reach, apart from the targets of symbolic links in
    `data/` (see `scan`).

    Attributes:
        homes: The real paths of the directories with this member's private key and state, which are hidden wherever a
            mount contains them.
        route: The symbolic links to recreate, so that the mounts are found under their usual names.
        shared: The mounts that are searched for private keys and sockets before each start.
        import_path: The directories that the script's Python searches for packages.
        architecture: The architecture of the system call filter, or None if there is no filter for this machine.
        study: The paths that are hidden from the script of a study, or None outside a study.
    """

    folder: ProjectDir
    homes: frozenset[str]
    mounts: tuple[Mount, ...]
    route: SymlinkResolutionChain
    shared: tuple[str, ...]
    import_path: tuple[str, ...]
    site: LocalSandboxSettings
    architecture: str | None
    study: StudyIsolation | None = None

    def limits(self, *, trial: bool) -> EffectiveResourceLimits:
        """Return the resource limits for a dry run of an unapproved script, or for an approved script."""
        return EffectiveResourceLimits(self.site.limits, trial)

    def scan(self) -> DataDirectoryScanResult:
        """Scan the operator's mounted directories for symbolic link targets to mount, and for private keys and sockets
        to hide.

        Raises:
            ConfigError: If there are too many links to mount.
        """
        data = str(self.folder / DATA_DIR)
        mounted = {mount.path for mount in self.mounts if mount.source is MountSource.HOST and mount.path != data}
        return scan_data_directories(self.folder, self.homes, mounted, self.shared, self.study)


def plan_sandbox(folder: ProjectDir, home: Path, *, has_models: bool = False) -> SandboxPlan:
    """Work out which paths and devices a member's sandboxed training script can reach, without running or creating
    anything. With `has_models`, the script also sees the pretrained models that it lists.

    Raises:
        ConfigError: The sandbox settings in `data/own.toml` are invalid.
    """
    site, route = read_local_sandbox_settings(folder), SymlinkResolutionChain()
    homes = frozenset(str(path.resolve()) for path in (folder / PEER_HOME_DIR, home))
    study = StudyIsolation.find(folder)
    for path in site.paths:
        if is_sandbox_reserved_path(real := str(path.resolve())) or is_within_directories(real, homes):
            raise ConfigError(
                f"{DATA_DIR}/own.toml: The setting sandbox_paths lists {path}, which cannot be mounted in the sandbox.",
                f"List a more specific path outside {PEER_HOME_DIR}/. If the path is a device, list it in "
                f"sandbox_devices instead.",
            )
        if study is not None and study.hides(real):
            raise ConfigError(
                f"{DATA_DIR}/own.toml: sandbox_paths lists {path}, which holds this site's keys, "
                f"files of its research studies, or another dataset. The training script must not have access "
                f"to those files.",
                "Remove that entry, or copy the files that the training script needs into this study's dataset.",
            )
    reasons, shared = dict[str, str](), list[str]()
    for paths, reason, is_searched in _host_paths_to_mount(folder, site):
        for real in map(route.follow, filter(os.path.exists, paths)):
            if not is_within_directories(real, reasons):
                reasons[real] = reason
                shared += [real] * is_searched
    mounts = [Mount(path, MountSource.HOST, reason) for path, reason in reasons.items()]
    if has_models:
        mounts.append(Mount(SANDBOX_PRETRAINED_MODELS_DIR, MountSource.PRIVATE, "The listed pretrained models"))
    by_path = {mount.path: mount for mount in (*mounts, *_device_mounts(site), *_standard_mounts(folder))}
    added = {str(path.resolve()) for path in site.paths}
    shared += sorted(added)
    # As in /usr/src, where other swarms' folders may lie beside it.
    if study is not None:
        shared += [str(study.site.parent)] * is_within_directories(str(study.site), reasons)
    elif is_within_directories(str(folder.path), reasons):
        del by_path[str(folder.path)]
        shared.append(str(folder.path.parent))
    python_path = filter(os.path.isabs, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    imports = [path for path in python_path if is_within_directories(os.path.realpath(path), added)]
    imports += map(str, [*host_paths.site_packages_directories(), host_paths.SWARMP2P_PACKAGE_DIRECTORY.parent])
    machine = platform.machine()
    return SandboxPlan(
        folder, homes, tuple(by_path[path] for path in sorted(by_path)), route, tuple(shared),
        tuple(dict.fromkeys(imports)), site, machine if machine in seccomp.AUDIT_ARCH_BY_MACHINE else None, study,
    )  # fmt: skip


def _host_paths_to_mount(
    folder: ProjectDir, site: LocalSandboxSettings
) -> Iterator[tuple[Iterable[str | Path], str, bool]]:
    """Yield groups of host paths to mount into the sandbox, each with the reason for mounting it and whether to search
    it for private keys and sockets to hide.
    """
    yield host_paths.SYSTEM_DIRECTORIES, "The system's programs and libraries", False
    for path, reason in host_paths.SYSTEM_CONFIG_PATHS.items():
        yield [path], reason, False
    yield host_paths.interpreter_paths(), "Python and its installed packages", False
    yield host_paths.site_packages_directories(), "Installed Python packages", False
    yield [host_paths.SWARMP2P_PACKAGE_DIRECTORY], "The code of swarmp2p", False
    yield site.paths, f"Added by this site in {DATA_DIR}/own.toml", True
    yield host_paths.editable_packages(), "A Python package that is installed in editable mode", True
    libraries = [
        path
        for path in host_paths.shared_library_directories()
        if not is_path_too_broad_to_auto_mount(str(path.resolve()), folder)
    ]
    yield libraries, "Shared libraries from the system's library path or LD_LIBRARY_PATH", True


def _device_mounts(site: LocalSandboxSettings) -> list[Mount]:
    # NVIDIA's device files appear only after the first use, so the driver decides and the review stays the same.
    gpus = [
        pattern
        for pattern in GPU_DEVICE_PATTERNS
        if glob(pattern) or ("nvidia" in pattern and NVIDIA_DRIVER_PROC_PATH.exists())
    ]
    mounts = [Mount(pattern, MountSource.GPU, "GPU devices", writable=True) for pattern in gpus]
    reason = f"A device added by this site in {DATA_DIR}/own.toml. A network device gives access to its network"
    mounts += [Mount(str(path), MountSource.DEVICE, reason, writable=True) for path in site.devices]
    return [*mounts, Mount("/sys", MountSource.HOST, "Hardware information for device drivers")] if mounts else []


def _standard_mounts(folder: ProjectDir) -> Iterator[Mount]:
    yield Mount(str(folder.path), MountSource.MEMORY, "The working directory, which holds only the paths listed here")
    yield Mount(str(folder / TRAINING_SCRIPT_DIR), MountSource.PRIVATE, "The reviewed files of the training script")
    yield Mount(str(folder / DATA_DIR), MountSource.HOST, "This site's data")
    results = f"A private copy of {RESULTS_DIR}/, from which only regular files are copied back"
    yield Mount(str(folder / RESULTS_DIR), MountSource.PRIVATE, results, writable=True)
    yield Mount(
        SCRIPT_INPUT_EXCHANGE_DIR,
        MountSource.PRIVATE,
        "The swarm's settings and the aggregated model, which swarmp2p passes to the script",
    )
    yield Mount(
        SCRIPT_OUTPUT_EXCHANGE_DIR,
        MountSource.PRIVATE,
        "The trained weights and test results, which the script returns to swarmp2p",
        writable=True,
    )
    yield Mount(
        SANDBOX_PYTHON_PACKAGES_DIR, MountSource.PRIVATE, "The packages listed in the script's requirements.txt, if any"
    )
    yield Mount(
        BYTECODE_DIR, MountSource.PRIVATE, "A cache of compiled packages, for this exact script only", writable=True
    )
    for path in ETC_USER_AND_HOST_FILES:
        yield Mount(path, MountSource.PRIVATE, "A generated file that lists only the sandbox's own user and host")
    yield Mount(
        "/tmp",
        MountSource.MEMORY,
        "Private temporary files, discarded when the script exits",
        writable=True,
        limit="tmp",
    )
    yield Mount("/dev/shm", MountSource.MEMORY, "Private shared memory", writable=True, limit="sharedMemory")
    yield Mount(
        "/dev",
        MountSource.BASIC_DEVICES,
        "The devices null, zero, full, random, urandom and tty, and private terminals",
    )
    yield Mount(
        "/proc", MountSource.PROCESSES, "General kernel information, and the script's own processes and their settings"
    )
