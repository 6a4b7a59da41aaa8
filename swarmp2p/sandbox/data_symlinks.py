"""Follows the symbolic links below `data/`, and finds the keys and sockets that must stay hidden in shared directories.

Every target appears in the sandbox at its real path, and every link on the way to it is recreated. Relative and chained
links therefore resolve exactly as they do outside.
"""

import errno
import os
import stat
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from swarmp2p.common.file_names import PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.file_detection import detect_file_kind
from swarmp2p.programs.project_dir import DATA_DIR, RESULTS_DIR, ProjectDir
from swarmp2p.sandbox.site_settings import find_linked_settings
from swarmp2p.sandbox.study_isolation import StudyIsolation

MAX_SYMLINK_TARGET_MOUNTS = 1000
"""The maximum number of mounts for the targets of links in `data/`.

Bubblewrap accepts 9,000 arguments, and its start-up time grows with the square of the number of mounts.
"""
MAX_SYMLINK_RESOLUTION_DEPTH = 40
MAX_PRIVATE_KEY_FILE_BYTES = 1 << 16
CREDENTIAL_FILE_NAMES = ("pip.conf", "uv.toml", ".condarc", ".netrc", ".pypirc", ".aws", ".gnupg", ".ssh")
_HIDDEN_FROM_STUDY_REASON = "the site's keys, its studies or another dataset"
_KERNEL_DIRECTORIES = frozenset({"/proc", "/sys", "/dev", "/run/swarmp2p"})
_DIRECTORIES_CREATED_BY_SANDBOX = frozenset({"/", "/tmp", "/run", "/etc"})


@dataclass(slots=True)
class SymlinkResolutionChain:
    """A record of the symbolic links, and the directories entered and left again through `..`, that must exist in the
    sandbox for a set of paths to resolve.
    """

    links: dict[str, str] = field(default_factory=dict)
    directories: set[str] = field(default_factory=set)

    def follow(self, path: str | Path) -> str:
        """Resolve the absolute `path` as the kernel does, and record the links and directories along the way.

        Raises:
            OSError: If the path does not exist or has too many levels of links.
        """
        current, remaining, depth = "/", str(path).split("/")[::-1], 0
        links, directories = {}, set()
        while remaining:
            name = remaining.pop()
            if name == "..":
                directories.add(current)
                current = os.path.dirname(current)
            elif name not in ("", "."):
                step = os.path.join(current, name)
                if not stat.S_ISLNK(os.lstat(step).st_mode):
                    current = step
                    continue
                if (depth := depth + 1) > MAX_SYMLINK_RESOLUTION_DEPTH:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                links[step] = target = os.readlink(step)
                current = "/" if target.startswith("/") else current
                remaining += target.split("/")[::-1]
        self.links |= links
        self.directories |= directories
        return current


def is_within_directories(path: str, directories: Container[str]) -> bool:
    """Return whether `path` is one of `directories` or lies below one."""
    while path and path not in directories:
        path = path.rpartition("/")[0]
    return bool(path)


def is_sandbox_reserved_path(path: str) -> bool:
    """Return whether the sandbox has its own version of `path`, which the host's version must not replace."""
    in_memory_file = path.startswith("/dev/shm/")
    return path in _DIRECTORIES_CREATED_BY_SANDBOX or (
        is_within_directories(path, _KERNEL_DIRECTORIES) and not in_memory_file
    )


def is_path_too_broad_to_auto_mount(path: str, folder: ProjectDir) -> bool:
    """Return whether `path` may be mounted into the training script's sandbox only at the operator's explicit request.

    This applies to paths of which the sandbox has its own version, and to those that contain the user's home directory
    or the project directory.
    """
    private = (folder.path, Path(os.path.expanduser("~")).resolve())
    return is_sandbox_reserved_path(path) or any(directory.is_relative_to(path) for directory in private)


@dataclass(slots=True)
class DataDirectoryScanResult:
    """The result of scanning `data/` for symbolic links, and `data/` and some other mounted directories
    (`SandboxPlan.shared`) for private keys and sockets.

    Attributes:
        targets: The files and directories outside `data/` to mount, because links lead to them.
        widened: Directories among `targets` that also hold files to which no link leads.
        link_counts: The number of links by the real path that they lead to.
        hidden: Paths to hide from the training script, with the reason for each.
        unavailable: Links and directories whose data the script cannot read, with the reason for each.
    """

    route: SymlinkResolutionChain = field(default_factory=SymlinkResolutionChain)
    targets: set[str] = field(default_factory=set)
    widened: set[str] = field(default_factory=set)
    link_counts: Counter[str] = field(default_factory=Counter)
    hidden: dict[str, str] = field(default_factory=dict)
    unavailable: dict[str, str] = field(default_factory=dict)

    def warnings(self) -> list[str]:
        """Return warnings about paths that the script cannot read, or can read although `data/` does not link to them."""
        groups = {
            "The training script cannot read these paths": self.unavailable,
            "These paths are hidden from the training script": self.hidden,
            f"{DATA_DIR}/ has too many symbolic links to mount each target in the sandbox separately, so the "
            f"training script can read these entire directories": (
                dict.fromkeys(self.widened, "including files that are not linked")
            ),
        }
        return [f"{title}: {_format_paths_with_reasons(paths)}." for title, paths in groups.items() if paths]


def _format_paths_with_reasons(reasons: dict[str, str], count: int = 10) -> str:
    listed = ", ".join(f"{path!r} ({reasons[path]})" for path in sorted(reasons)[:count])
    return listed + (f" and {len(reasons) - count:,} more" if len(reasons) > count else "")


def scan_data_directories(
    folder: ProjectDir,
    homes: Collection[str],
    mounted: Collection[str],
    shared: Iterable[str],
    study: StudyIsolation | None = None,
) -> DataDirectoryScanResult:
    """Scan `data/` recursively, following symbolic links, for link targets to mount into the sandbox and for private
    keys and sockets to hide.

    Args:
        folder: The member's project directory.
        homes: The real paths of the directories with this member's private key and state (its homes), which no link may
            expose.
        mounted: The real paths that the sandbox shows anyway.
        shared: The real paths of further directories to search for keys and sockets. Their links are not followed.
        study: The paths that no link may expose to the script of a study.

    Raises:
        ConfigError: The links lead to more separate places than the sandbox can mount.
    """
    scanner = _DataDirectoryScanner(folder, homes, study)
    data, view = str(folder / DATA_DIR), scanner.view
    if os.path.islink(data):
        scanner.follow(data)
    elif os.path.isdir(data):
        scanner.pending.append(data)
    for settings in find_linked_settings(folder):
        scanner.follow(str(settings))
    scanner.search(follow_links=True)
    visible = {
        *mounted,
        str(folder / TRAINING_SCRIPT_DIR),
        str(folder / RESULTS_DIR),
        *([] if os.path.islink(data) else [data]),
    }
    entries = {path for path in (*view.link_counts, *view.route.links) if not is_within_directories(path, visible)}
    entries = _collapse_mounts_into_parent_dirs(entries, view.widened, folder)
    view.targets = entries - view.route.links.keys()
    view.widened &= entries
    scanner.pending += [*filter(os.path.isdir, shared), *view.widened]
    scanner.search(follow_links=False)
    return view


class _DataDirectoryScanner:
    """A walker of `data/` and some other directories mounted into the sandbox, which records symbolic link targets and
    the paths to hide in a `DataDirectoryScanResult`.
    """

    def __init__(self, folder: ProjectDir, homes: Collection[str], study: StudyIsolation | None) -> None:
        self.view = DataDirectoryScanResult()
        self.pending: list[str] = []
        self._homes, self._study = homes, study
        # The sandbox has its own program/ and results/, and links in them are not the site's.
        self._sandbox_owned = {
            form(folder / name) for name in (TRAINING_SCRIPT_DIR, RESULTS_DIR) for form in (os.fspath, os.path.realpath)
        }
        self._searched: set[str] = set()

    def follow(self, link: str) -> None:
        route = SymlinkResolutionChain()
        try:
            target = route.follow(link)
            mode = os.stat(target).st_mode
        except OSError as error:
            self.view.unavailable[link] = f"broken link: {error.strerror}"
            return
        if is_sandbox_reserved_path(target) or not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            self.view.unavailable[link] = "link to a system directory, device, socket or pipe"
        elif (
            is_within_directories(target, self._homes)
            or _is_credential_path(target)
            or _is_peer_state_directory(os.path.dirname(target))
        ):
            self.view.unavailable[link] = "link to a private key, a peer's home directory or a credentials file"
        elif self._leads_into_hidden_study_path(target, route):
            self.view.unavailable[link] = f"link to {_HIDDEN_FROM_STUDY_REASON}"
        elif any(is_within_directories(os.path.dirname(step), self._sandbox_owned) for step in route.links):
            self.view.unavailable[link] = (
                f"link that leads through another link in {RESULTS_DIR}/ or {TRAINING_SCRIPT_DIR}/"
            )
        else:
            self.view.route.links |= route.links
            self.view.route.directories |= route.directories
            self.view.link_counts[target] += 1
            if stat.S_ISDIR(mode):
                self.pending.append(target)

    def _leads_into_hidden_study_path(self, target: str, route: SymlinkResolutionChain) -> bool:
        """Return whether a link's target is hidden from a study, or is reached through a link in a hidden directory."""
        study = self._study
        if study is None or target == study.dataset:
            return False
        return study.hides(target) or any(
            study.hides(step) and os.path.realpath(step) != study.dataset for step in route.links
        )

    def search(self, *, follow_links: bool) -> None:
        while self.pending:
            directory = self.pending.pop()
            if directory in self._searched or is_within_directories(directory, self._sandbox_owned):
                continue
            self._searched.add(directory)
            try:
                with os.scandir(directory) as entries:
                    for entry in entries:
                        self._inspect(entry, follow_links=follow_links)
            except OSError as error:
                self.view.unavailable[directory] = f"directory that cannot be listed: {error.strerror}"

    def _inspect(self, entry: os.DirEntry[str], *, follow_links: bool) -> None:
        if entry.is_symlink():
            if follow_links:
                self.follow(entry.path)
        elif self._study is not None and entry.path in self._study.hidden:
            self.view.hidden[entry.path] = _HIDDEN_FROM_STUDY_REASON
        elif entry.is_dir():
            if entry.path in self._homes or entry.name in CREDENTIAL_FILE_NAMES or _is_peer_state_directory(entry.path):
                self.view.hidden[entry.path] = "keys or passwords"
            else:
                self.pending.append(entry.path)
        elif not entry.is_file():
            self.view.hidden[entry.path] = "socket, pipe or device"
        elif _is_credential_path(entry.path):
            self.view.hidden[entry.path] = "keys or passwords"


def _is_peer_state_directory(directory: str) -> bool:
    return directory.endswith(f"/{PEER_HOME_DIR}") and os.path.isfile(f"{directory}/key")


def _is_credential_path(path: str) -> bool:
    name = path.rpartition("/")[2]
    if name in ("key", "purse") or name.endswith(".key"):
        with suppress(OSError), open(path, "rb") as file:
            return detect_file_kind(file.read(MAX_PRIVATE_KEY_FILE_BYTES)) in ("a secret key", "a keystore")
    return name in CREDENTIAL_FILE_NAMES or _is_peer_state_directory(path)


def _collapse_mounts_into_parent_dirs(entries: set[str], widened: set[str], folder: ProjectDir) -> set[str]:
    """Replace paths to mount with their parent directories until the number of mounts is within the limit, preferring
    directories that expose no other files.
    """
    while True:
        entries = {path for path in entries if not is_within_directories(os.path.dirname(path), entries)}
        excess = len(entries) - MAX_SYMLINK_TARGET_MOUNTS
        if excess <= 0:
            return entries
        children = defaultdict(set)
        for path in entries:
            children[os.path.dirname(path)].add(path)
        parents = sorted(parent for parent in children if not is_path_too_broad_to_auto_mount(parent, folder))
        if not parents:
            raise ConfigError(
                f"The symbolic links in {DATA_DIR}/ point to {len(entries):,} locations, but the sandbox can "
                f"mount at most {MAX_SYMLINK_TARGET_MOUNTS:,}.",
                f"Move the linked files into one directory, or add their common parent directory to the "
                f"sandbox_paths setting in {DATA_DIR}/own.toml.",
            )
        if complete := [parent for parent in parents if _directory_contains_only(parent, children[parent])]:
            widened |= {parent for parent in complete if children[parent] & widened}
            entries |= {*complete}
            continue
        # Widen the directories that save the most mounts. If none saves any, go up from the deepest ones.
        chosen = sorted(
            (candidate for candidate in parents if len(children[candidate]) > 1),
            key=lambda candidate: -len(children[candidate]),
        )
        if sum(len(children[parent]) - 1 for parent in chosen) < excess:
            depth = max(parent.count("/") for parent in parents)
            chosen = [parent for parent in parents if parent.count("/") == depth]
        for parent in chosen:
            if excess > 0:
                entries.add(parent)
                widened.add(parent)
                excess -= len(children[parent]) - 1


def _directory_contains_only(directory: str, paths: set[str]) -> bool:
    try:
        with os.scandir(directory) as entries:
            return all(entry.path in paths for entry in entries)
    except OSError:
        return False
