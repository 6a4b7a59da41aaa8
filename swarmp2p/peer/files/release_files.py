"""The releases in a home, which `load_weights` reads without a peer, a manifest or the roster.

`releases/DIGEST` is a model, and usually a hard link into the content store. `releases/index.json` copies the roster's
releases, newest first. It may name a model that has not arrived yet, and a file may wait for the co-founders' signatures.
"""

import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Self

from swarmp2p.common.damaged_files import DamagedFile
from swarmp2p.common.experiment_names import EXPERIMENT_NAME_PATTERN
from swarmp2p.common.files import fsync_directory, fsync_file, link_or_copy
from swarmp2p.common.state_files import read_replaceable_state, read_saved_command_state, save_command_state
from swarmp2p.core.errors import ConfigError, ContentUnavailable
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import hash_file

if TYPE_CHECKING:
    from swarmp2p.control.terms.roster_facts import Release

RELEASES_FOLDER = "releases"
NEWEST_RELEASE = "release"
"""The value of `which` for the newest release."""
LAST_GOOD_MODEL = "good"
"""The value for which a rollback takes the model that the members have kept."""
RESERVED_NAMES = ("latest", "head", "best", NEWEST_RELEASE, LAST_GOOD_MODEL)
_INDEX_FILE = "index.json"


def is_release_name(name: object) -> bool:
    return isinstance(name, str) and name not in RESERVED_NAMES and bool(EXPERIMENT_NAME_PATTERN.fullmatch(name))


@dataclass(frozen=True, slots=True)
class IndexedRelease:
    """The fields of a `Release` that a reader of its file needs. `contract` and `digest` are hexadecimal."""

    name: str
    contract: str
    digest: str
    rule: str
    contract_round: int
    round: int
    training_round: int

    @classmethod
    def of(cls, release: "Release") -> Self:
        rounds = release.contract_round, release.round, release.training_round
        return cls(release.name, release.contract.hex(), release.digest, release.rule, *rounds)


def release_path(home: Path, digest: str) -> Path:
    return home / RELEASES_FOLDER / digest


def is_intact(path: Path, digest: Digest) -> bool:
    try:
        return hash_file(path).digest == digest
    except FileNotFoundError:
        return False


def store_release_file(home: Path, digest: Digest, source: Path) -> None:
    """Keep the verified model `source` until its experiment is deleted, in place of any damaged copy."""
    path = release_path(home, digest.hex())
    if path.exists() and (path.samefile(source) or is_intact(path, digest)):
        return
    path.parent.mkdir(exist_ok=True, mode=0o700)
    temporary = path.with_suffix(f".{os.getpid()}.tmp")
    temporary.unlink(missing_ok=True)
    link_or_copy(source, temporary)
    fsync_file(temporary)
    temporary.replace(path)
    temporary.unlink(missing_ok=True)  # Renaming does nothing if another thread has just linked the same file.
    fsync_directory(path.parent)


def write_release_index(home: Path, releases: Iterable["Release"]) -> None:
    path = home / RELEASES_FOLDER / _INDEX_FILE
    listed = [asdict(IndexedRelease.of(release)) for release in releases]
    if listed != read_replaceable_state(path).get("releases", []):
        save_command_state(path, {"releases": listed})


def find_stored_release(home: Path, which: str) -> IndexedRelease:
    """Return the release with the name `which`, or for `NEWEST_RELEASE`, the newest one whose file has arrived.

    Raises:
        ConfigError: If the home knows no such name.
        ContentUnavailable: If it lacks the file.
    """
    try:
        index = read_saved_command_state(home / RELEASES_FOLDER / _INDEX_FILE)
    except DamagedFile as error:
        raise DamagedFile(error.args[0], "Start the peer, which writes it again.") from None
    releases = [IndexedRelease(**fields) for fields in index.get("releases", ())]
    wanted = [release for release in releases if which in (NEWEST_RELEASE, release.name)]
    for release in wanted:
        if release_path(home, release.digest).exists():
            return release
    if wanted:
        raise ContentUnavailable(
            f"The release {wanted[0].name} has not arrived in {home}.", "Run the peer while another member is running."
        )
    if which == NEWEST_RELEASE:
        raise ContentUnavailable(
            f"There is no release in {home}.",
            "Let the founder call release() or run `swarmp2p fleet --release NAME`, and run this member's peer.",
        )
    raise unknown_model_error(which, [release.name for release in releases])


def unknown_model_error(which: object, releases: Iterable[str] = ()) -> ConfigError:
    names = ", ".join(releases)
    return ConfigError(
        f"This member knows no such model or release: {which!r:.70}.",
        f'Pass "best", "latest", "release" for the newest release, or the name of a release{names and ": "}{names:.300}.',
    )
