"""Translation of a sandbox plan into an Apptainer command, for clusters that offer Apptainer but not bubblewrap.

The container's image is an empty directory tree, into which the same paths are mounted as in bubblewrap. The script
therefore runs with the node's own Python, and one plan describes both sandboxes.
"""

import csv
import io
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from swarmp2p.sandbox import bubblewrap, host_paths, host_restrictions
from swarmp2p.sandbox.data_symlinks import DataDirectoryScanResult
from swarmp2p.sandbox.launch_plan import SANDBOX_HOSTNAME, SandboxPlan
from swarmp2p.sandbox.limits import EffectiveResourceLimits

_ISOLATION_FLAGS = (
    "--userns", "--containall", "--net", "--network", "none", "--hostname", SANDBOX_HOSTNAME, "--no-init", "--no-eval",
    "--no-privs", "--no-nv", "--no-rocm", "--no-mount", "home,cwd,tmp,sys,hostfs,bind-paths",
)  # fmt: skip
_PATHS_THAT_APPTAINER_PROVIDES = ("/dev", "/dev/shm", "/proc")


def unavailable_reason() -> tuple[str, str] | None:
    """Return the reason why this machine cannot run Apptainer, with a hint, or None if none is known."""
    if shutil.which("apptainer") is None:
        return "apptainer is not on the PATH", "Load or install Apptainer before you start swarmp2p."
    if host_restrictions.are_network_namespaces_disabled():
        return "network namespaces are disabled", host_restrictions.NETWORK_NAMESPACES_HINT
    return None


def own_variables() -> dict[str, str]:
    """Return the environment of Apptainer itself. It omits variables such as APPTAINER_BIND, which would add mounts."""
    return {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ}


def make_tmp_directory(scratch: Path) -> Path:
    """Create the directory that the script sees as `/tmp`. Apptainer's own is in memory, but holds only 64 MB."""
    (path := scratch / "tmp").mkdir(exist_ok=True)
    return path


def apptainer_command(
    plan: SandboxPlan,
    view: DataDirectoryScanResult,
    limits: EffectiveResourceLimits,
    private: Mapping[str, Path],
    scratch: Path,
) -> list[str]:
    """Create a container's image in `scratch`, and return the Apptainer command line without the command to run.

    The other arguments are those of `bubblewrap.bubblewrap_command`.
    """
    steps, read_only = bubblewrap.mount_steps(plan, view, limits, private)
    image = scratch / "image"
    for name in ("dev", "proc", "sys", "etc", "var/tmp"):
        (image / name).mkdir(parents=True)
    backing: dict[str, Path | None] = {"/": image} | dict.fromkeys(_PATHS_THAT_APPTAINER_PROVIDES)
    """For each mount, the new directory in which paths below it must be created, or None if they exist already."""

    def locate(path: str) -> Path | None:
        parent = next(parent for parent in Path(path).parents if str(parent) in backing)
        if (directory := backing[str(parent)]) is None:
            return None
        (location := directory / Path(path).relative_to(parent)).parent.mkdir(parents=True, exist_ok=True)
        return location

    arguments = [shutil.which("apptainer") or "apptainer", "--silent", "exec", *_ISOLATION_FLAGS]
    for number, (option, source, path) in enumerate(_parse_steps(steps | _submount_steps(steps))):
        if path in _PATHS_THAT_APPTAINER_PROVIDES:
            continue
        location, is_empty = locate(path), option == "--tmpfs"
        if is_empty:
            source = str(make_tmp_directory(scratch) if path == "/tmp" else scratch / f"empty-{number}")
            os.makedirs(source, exist_ok=True)
        if location is not None and option == "--symlink":
            location.symlink_to(source)
        elif location is not None:
            location.mkdir(exist_ok=True) if option == "--dir" or os.path.isdir(source) else location.touch()
        if option not in ("--dir", "--symlink"):
            backing[path] = Path(source) if is_empty else None
            arguments += ["--mount", _describe_mount(source, path, option == "--ro-bind" or path in read_only)]
    return [*arguments, "--cwd", str(plan.folder.path), str(image)]


def _submount_steps(steps: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Return a read-only bind for each file system below a read-only bind, unless another mount hides it.

    Apptainer binds recursively, but unlike bubblewrap, it makes only the top read-only.
    """
    mounted, paths_by_source = set[Path](), dict[Path, list[Path]]()
    for option, source, path in _parse_steps(steps):
        if option not in ("--dir", "--symlink"):
            mounted.add(Path(path))
        if option == "--ro-bind":
            paths_by_source.setdefault(Path(source).resolve(), []).append(Path(path))
    added = {}
    for point in host_paths.mount_points():
        for parent in point.parents:
            for top in paths_by_source.get(parent, ()):
                target = top / point.relative_to(parent)
                is_visible = next(each for each in (target, *target.parents) if each in mounted) == top
                # If the host has covered the mount, its path may now be missing or lead elsewhere.
                if is_visible and os.path.exists(point) and point.resolve() == point:
                    added[str(target)] = ["--ro-bind", str(point), str(target)]
    return added


def _parse_steps(steps: Mapping[str, list[str]]) -> Iterator[tuple[str, str, str]]:
    """Yield bubblewrap's options with their sources, if any, and their paths. Outer paths come first."""
    for _, words in sorted(steps.items()):
        remaining = iter(words)
        for option in remaining:
            source = next(remaining) if option.endswith(("bind", "symlink", "size")) else ""
            if option != "--size":
                yield option, source, next(remaining)


def _describe_mount(source: str, path: str, read_only: bool) -> str:
    """Return the value of `--mount`, which is a line of CSV."""
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(["type=bind", f"src={source}", f"dst={path}", *["ro"] * read_only])
    return line.getvalue()
