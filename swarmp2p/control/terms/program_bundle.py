"""The bundle of files that all members train with, and proposals to change it.

Founders sign the CID of the bundle's file list. The bundle is either a complete training script
(docs/guides/training/training-script.md) or only a data dictionary (docs/guides/training/tabular-data.md). Members
change a script with a signed document that no contract reads.
"""

import io
import json
import os
import re
import tokenize
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

import cbor2
from multiformats import CID

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_FILE
from swarmp2p.common.files import is_os_generated_file, open_atomic_write
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_schema import ManifestValueFormat, make_hex_value_format
from swarmp2p.control.terms.script_source_display import decode_utf8_or_none, render_diff
from swarmp2p.control.terms.signed_document import SignedDocument, make_uint_value_format
from swarmp2p.core.errors import BallotRefused, ConfigError
from swarmp2p.core.messages import ProgramChange
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import cid, hash_bytes
from swarmp2p.ml.tabular.data_dictionary import loaded_data_dictionary_paths

MAX_BUNDLE_BYTES, MAX_BUNDLE_FILES, MAX_BUNDLED_FILE_PATH_LENGTH = 64 * 2**20, 500, 200
MAX_SERIALIZED_BUNDLE_BYTES = MAX_BUNDLE_BYTES + 2**20
"""The maximum size in bytes of a serialized bundle, which leaves room for the file names and the encoding."""
_FILE_NAME_PATTERN = re.compile(r"(?!__pycache__$)\w[\w.+ -]{0,99}(?<!\.pyc)", re.ASCII)
"""The allowed names of files and directories.

They are limited to ASCII, because systems encode other letters differently, and some look like one another.
"""


@dataclass(frozen=True)
class TrainingScriptBundle:
    """The files of a training script, held in memory by relative path."""

    files: Mapping[str, bytes]

    @classmethod
    def read(cls, folder: Path, expected: Digest | None = None) -> "TrainingScriptBundle":
        """Read a folder, leaving out hidden files and those that Python, editors and file managers create.

        Args:
            folder: The directory that contains `train.py`.
            expected: The digest that members signed, if there is one. Files such as `Thumbs.db` are included if the
                signed digest covers them.

        Raises:
            ConfigError: The folder has no `train.py`, contains a link, or is too large.
        """
        program = cls._read_directory(folder, system_files=False)
        if expected not in (None, program.digest):
            with suppress(ConfigError):
                if (complete := cls._read_directory(folder, system_files=True)).digest == expected:
                    return complete
        return program

    @classmethod
    def _read_directory(cls, folder: Path, *, system_files: bool) -> "TrainingScriptBundle":
        if not folder.is_dir():
            raise ConfigError(
                f"The training script directory {folder} does not exist.",
                f"Restore the directory, which must contain {TRAINING_SCRIPT_FILE}.",
            )
        files, size = dict[str, bytes](), 0
        for path in _walk_files(folder, system_files=system_files):
            name = path.relative_to(folder).as_posix()
            size += path.stat().st_size
            if size > MAX_BUNDLE_BYTES or len(files) >= MAX_BUNDLE_FILES:
                raise ConfigError(
                    f"The training script directory {folder} exceeds the limit of {MAX_BUNDLE_BYTES >> 20} MiB "
                    f"or {MAX_BUNDLE_FILES} files.",
                    "Every member receives and reviews the whole directory. Move your datasets out of it, into "
                    "the data/ directory of your project.",
                )
            files[name] = (
                _normalize_line_endings(path.read_bytes()) if name == DATA_DICTIONARY_FILE else path.read_bytes()
            )
        return cls._from_validated_files(files, str(folder))

    @classmethod
    def from_bytes(cls, data: bytes, digest: Digest) -> "TrainingScriptBundle":
        """Deserialize a bundle that another member produced with `to_bytes`.

        Raises:
            ConfigError: The data is invalid, or is not the bundle with this `digest`.
        """
        try:
            files = cbor2.loads(data, max_depth=2)
        except cbor2.CBORError:
            files = None
        if isinstance(files, dict) and all(isinstance(k, str) and isinstance(v, bytes) for k, v in files.items()):
            bundle = cls._from_validated_files(files, "The downloaded training script")
            if bundle.digest == digest:
                return bundle
        raise ConfigError(
            "The downloaded training script is corrupted or does not match the requested digest.",
            "Run the command again.",
        )

    @classmethod
    def _from_validated_files(cls, files: dict[str, bytes], source: str) -> "TrainingScriptBundle":
        if TRAINING_SCRIPT_FILE not in files:
            raise ConfigError(
                f"{source} does not contain {TRAINING_SCRIPT_FILE}.",
                "Restore that file, which is the entry point of the training script.",
            )
        if len(files) > MAX_BUNDLE_FILES or sum(map(len, files.values())) > MAX_BUNDLE_BYTES:
            limit = f"the limit is {MAX_BUNDLE_BYTES >> 20} MiB in {MAX_BUNDLE_FILES} files"
            raise ConfigError(
                f"{source} is too large for a training script: {limit}.",
                "The script's author has to remove files or make them smaller.",
            )
        folders = {str(parent) for name in files for parent in Path(name[:MAX_BUNDLED_FILE_PATH_LENGTH]).parents}
        for name, data in files.items():
            if (
                len(name) > MAX_BUNDLED_FILE_PATH_LENGTH
                or not all(map(_FILE_NAME_PATTERN.fullmatch, name.split("/")))
                or name in folders
            ):
                raise ConfigError(
                    f"{source} contains a file with an invalid name: {name[:MAX_BUNDLED_FILE_PATH_LENGTH]!r}.",
                    "Rename the file, using only ASCII letters, digits, dots and dashes.",
                )
            if name.endswith(".py") and not _is_utf8_source(data):
                raise ConfigError(
                    f"{source}: {name} is not encoded in UTF-8, so reviewers might not see the code that Python runs.",
                    "Save it as UTF-8.",
                )
        return cls(dict(sorted(files.items())))

    def to_bytes(self) -> bytes:
        """Serialize the files as CBOR, for transfer to another member."""
        return cbor2.dumps(dict(self.files))

    def write(self, folder: Path) -> None:
        """Write the files to `folder`, which should not exist yet."""
        for name, data in self.files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            with open_atomic_write(folder / name, mode=0o666) as file:
                file.write(data)

    @cached_property
    def file_list(self) -> list[dict[str, str | int]]:
        """The CID, path and size of each file."""
        return [
            {"cid": str(_content_cid(data)), "path": name, "size": len(data)}
            for name, data in sorted(self.files.items())
        ]

    @cached_property
    def cid(self) -> CID:
        """The CID of the list of the training script's files, which the swarm's founders sign to approve the script."""
        return _content_cid(json.dumps(self.file_list, sort_keys=True, separators=(",", ":")).encode())

    @property
    def digest(self) -> Digest:
        """The SHA-256 digest inside the bundle's CID."""
        return bytes(self.cid.raw_digest)

    def differences(self, before: "TrainingScriptBundle") -> list[str]:
        """Return a phrase such as "train.py is changed" for each file that differs from the bundle `before`."""
        return [f"{name} is {status}" for name, status in self._changed_files(before)]

    def diff(self, before: "TrainingScriptBundle") -> str:
        """Return a unified diff from `before` to this bundle, which names every file whose bytes differ."""
        lines = list[str]()
        for name, status in self._changed_files(before):
            old, new = (decode_utf8_or_none(bundle.files.get(name, b"")) for bundle in (before, self))
            if old is None or new is None:
                lines.append(f"{name} is {status} (binary file, not shown).")
            else:
                lines += render_diff(old, new, f"a/{name}", f"b/{name}") or [f"{name} is {status} (empty file)."]
        return "\n".join(lines)

    def _changed_files(self, before: "TrainingScriptBundle") -> Iterator[tuple[str, str]]:
        for name in sorted({*self.files, *before.files}):
            if self.files.get(name) != before.files.get(name):
                yield name, "missing" if name not in self.files else "changed" if name in before.files else "new"


def _is_utf8_source(code: bytes) -> bool:
    """Return whether Python reads `code` as UTF-8, as a reviewer does.

    A comment can declare another encoding, in which text that looks like a comment is code.
    """
    try:
        code.decode()
        return tokenize.detect_encoding(io.BytesIO(code).readline)[0] in ("utf-8", "utf-8-sig")
    except (SyntaxError, UnicodeDecodeError):
        return False


def _walk_files(folder: Path, *, system_files: bool) -> Iterator[Path]:
    for entry in sorted(os.scandir(folder), key=lambda item: item.name):
        if entry.name.startswith(".") or entry.name == "__pycache__" or entry.name.endswith((".pyc", "~")):
            continue
        if is_os_generated_file(entry.name) and not (system_files and _FILE_NAME_PATTERN.fullmatch(entry.name)):
            continue
        if entry.is_dir(follow_symlinks=False):
            yield from _walk_files(Path(entry), system_files=system_files)
        elif entry.is_file(follow_symlinks=False):
            yield Path(entry)
        else:
            raise ConfigError(
                f"{entry.path} is a symbolic link or a special file, which a training script directory cannot contain.",
                "Replace it with a regular file.",
            )


def _normalize_line_endings(dictionary: bytes) -> bytes:
    # Email and Git change line endings, which have no meaning in a data dictionary.
    return dictionary.replace(b"\r\n", b"\n")


def _content_cid(data: bytes) -> CID:
    return cid(hash_bytes(data).digest, len(data))


def compute_data_dictionary_bundle_cid(dictionary: bytes) -> CID:
    """Return the CID that a swarm's founders sign if they agree on only a data dictionary, without a training script.

    The data dictionary describes the columns of the members' tables.
    """
    return TrainingScriptBundle({DATA_DICTIONARY_FILE: _normalize_line_endings(dictionary)}).cid


def require_table_read_with_agreed_schema(manifest: Manifest) -> None:
    """Check that this process has successfully read a table with the swarm's data dictionary, if the swarm has one.

    This applies to a learner that runs in the peer's own process.

    Raises:
        ConfigError: No table was read with that dictionary, or the members agreed on a complete training script.
    """
    if manifest.program is None:
        return
    script_hint = (
        " If the members agreed on a complete training script, run it with `swarmp2p run` in the project directory."
    )
    if not loaded_data_dictionary_paths:
        raise ConfigError(
            f"The swarm {manifest.name!r} requires that your data is validated against its data dictionary "
            f"(data.toml), but this process has not done so.",
            f"Load your data with swarmp2p.read_table(…), or call that function once to validate the data. See "
            f"docs/guides/training/tabular-data.md.{script_hint}",
        )
    if all(compute_data_dictionary_bundle_cid(text) != manifest.program for text in loaded_data_dictionary_paths):
        raise ConfigError(
            f"{', '.join(map(str, loaded_data_dictionary_paths.values()))} differs from the data dictionary "
            f"that the members of {manifest.name!r} agreed on.",
            f"Use the data.toml that the swarm's founders provided. If your own table has a different layout, "
            f"describe the differences "
            f"in a separate file named own.toml.{script_hint}",
        )


@dataclass(frozen=True, slots=True)
class TrainingScriptChangeProposal(SignedDocument[ProgramChange]):
    """A proposal to replace a swarm's training script, with the signatures of its supporters.

    Loading an invalid proposal raises `BallotRefused`.
    """

    NAME: ClassVar[str] = "a proposal to change the training script"
    KIND: ClassVar[str] = "program"
    FIELDS: ClassVar[Mapping[str, ManifestValueFormat]] = {
        "files": make_hex_value_format(32, "a digest"),
        "number": make_uint_value_format(32),
        "deadline": make_uint_value_format(40),
    }
    MAKE = ProgramChange
    REFUSED = BallotRefused
    MEND = "Propose the change again with `swarmp2p vote program`."
