"""The pretrained models that a training script lists in `program/pretrained-models.toml`, and where a site keeps them.

Each list has a directory of its own in the layout of a Hugging Face cache, which holds exactly the listed files. The
script sees that directory, and never the user's own cache or token. `pretrained_download` fills it.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, NoReturn

from swarmp2p.common.file_names import PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.untrusted_toml import parse_untrusted_toml
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_run import find_study_site

MODEL_LIST_FILE, MODEL_LIST_VERSION = "pretrained-models.toml", 1
MODEL_LIST_PATH = f"{TRAINING_SCRIPT_DIR}/{MODEL_LIST_FILE}"
PRETRAINED_CACHE_DIR = "pretrained"
"""The directory in a peer's home that holds one cache for each list of models."""
DATA_ONLY_SUFFIXES = (".safetensors", ".json", ".txt", ".model", ".spm", ".tiktoken", ".jinja")
"""The file types of weights, settings and vocabularies that the Hugging Face libraries read without running Python code."""
MAX_LISTED_FILES = 1000

# A cache replaces the slash in a name with two dashes, so no name may contain those.
_NAME_PATTERN = re.compile(r"(?!.*(--|\.\.))\w([\w.-]{0,94}\w)?(/\w([\w.-]{0,94}\w)?)?", re.ASCII)
_FILE_PATH_PATTERN = re.compile(r"(?=.{1,200}$)\w[\w.+=-]*(/\w[\w.+=-]*)*", re.ASCII)
_LIST_HEADER = """\
# The pretrained models that each site downloads from the Hugging Face Hub after it has approved the training script.
# `swarmp2p pretrained add NAME` writes this file. A site whose swarmp2p lacks that command has to upgrade.
"""


@dataclass(frozen=True, slots=True)
class PretrainedFile:
    """A file of a pretrained model, with its path in the model's repository, its size in bytes and its SHA-256 digest."""

    path: str
    size: int
    sha256: str


@dataclass(frozen=True, slots=True)
class PretrainedModel:
    """A model on the Hugging Face Hub, pinned to a commit (`revision`) and to the contents of its files."""

    name: str
    revision: str
    files: tuple[PretrainedFile, ...]

    @property
    def size(self) -> int:
        """The total size of the files in bytes."""
        return sum(file.size for file in self.files)

    @property
    def files_that_may_hold_code(self) -> list[str]:
        """The paths of the files that may run code when they are loaded, such as pickles and Python modules."""
        return [file.path for file in self.files if not file.path.endswith(DATA_ONLY_SUFFIXES)]

    def location(self, cache: Path, file: PretrainedFile) -> Path:
        """Return the path of one of the model's files in the Hugging Face cache `cache`."""
        return model_directory(cache, self.name) / "snapshots" / self.revision / file.path

    def main_reference(self, cache: Path) -> Path:
        """Return the file in `cache` that tells the libraries which commit to load if the script names none."""
        return model_directory(cache, self.name) / "refs" / "main"


def model_directory(cache: Path, name: str) -> Path:
    """Return the directory of the model `name` in the Hugging Face cache `cache`."""
    return cache / f"models--{name.replace('/', '--')}"


def is_valid_model_name(name: object) -> bool:
    """Return whether `name` has the form of a model's name on the Hugging Face Hub, such as `microsoft/resnet-50`."""
    return isinstance(name, str) and bool(_NAME_PATTERN.fullmatch(name))


def is_valid_model_file_path(path: str) -> bool:
    """Return whether `path` is a plain relative path, which cannot lead out of a model's directory."""
    return bool(_FILE_PATH_PATTERN.fullmatch(path))


def format_size(size: int) -> str:
    """Format a number of bytes in megabytes, rounded up to one decimal."""
    return f"{-(-size // 10**5) / 10:,.1f} MB"


def read_model_list(program_files: Mapping[str, bytes]) -> list[PretrainedModel]:
    """Return the pretrained models that a training script lists, given the script's files.

    Raises:
        ConfigError: If the list is invalid, or was written by a later release.
    """
    if MODEL_LIST_FILE not in program_files:
        return []
    try:
        document = parse_untrusted_toml(program_files[MODEL_LIST_FILE].decode("utf-8-sig"))
    except (ValueError, RecursionError) as error:
        _refuse(f"it is not valid TOML ({str(error)!r:.120})")
    if type(version := document.get("version")) is int and version > MODEL_LIST_VERSION:
        raise ConfigError(
            f"{MODEL_LIST_PATH} has version {version}, which this release of swarmp2p cannot read.", "Upgrade swarmp2p."
        )
    entries = document.get("model", [])
    if version != MODEL_LIST_VERSION or document.keys() - {"version", "model"} or not isinstance(entries, list):
        _refuse(f"it must consist of `version = {MODEL_LIST_VERSION}` and [[model]] tables")
    models = [*map(_parse_model, entries)]
    if len({model.name.lower() for model in models}) < len(models):
        _refuse("it lists a model twice")
    if sum(len(model.files) for model in models) > MAX_LISTED_FILES:
        _refuse(f"it lists more than {MAX_LISTED_FILES:,} files")
    return models


def _parse_model(entry: Any) -> PretrainedModel:
    if not isinstance(entry, dict) or entry.keys() != {"name", "revision", "files"}:
        _refuse("each [[model]] must have exactly the keys name, revision and files")
    name, revision, files = entry["name"], entry["revision"], entry["files"]
    if not is_valid_model_name(name):
        _refuse(f"{name!r:.80} is not the name of a model on the Hugging Face Hub")
    if not _is_hex(revision, 40):
        _refuse(f"the revision of {name} must be a commit of 40 hexadecimal digits, because branches and tags can move")
    if not isinstance(files, dict) or not files:
        _refuse(f"{name} has no table of files")
    for path, pin in files.items():
        if not is_valid_model_file_path(path):
            _refuse(f"{name} has the invalid file name {path!r:.80}")
        is_complete = isinstance(pin, dict) and pin.keys() == {"size", "sha256"}
        if not is_complete or type(pin["size"]) is not int or not 0 <= pin["size"] < 1 << 50:
            _refuse(f"the file {path} of {name} needs a size in bytes and a sha256 digest")
        if not _is_hex(pin["sha256"], 64):
            _refuse(f"the sha256 digest of the file {path} of {name} must have 64 hexadecimal digits")
    paths = {PurePosixPath(path.lower()) for path in files}  # Some file systems ignore case.
    if len(paths) < len(files) or any(paths.intersection(path.parents) for path in paths):
        _refuse(f"{name} has file names that collide")
    return PretrainedModel(name, revision, tuple(PretrainedFile(path, **files[path]) for path in sorted(files)))


def _is_hex(value: object, digits: int) -> bool:
    return isinstance(value, str) and bool(re.fullmatch(f"[0-9a-f]{{{digits}}}", value))


def _refuse(problem: str) -> NoReturn:
    raise ConfigError(
        f"{MODEL_LIST_PATH} is invalid: {problem}.",
        "The script's author has to fix the file, or delete it and run `swarmp2p pretrained add NAME` for each model.",
    ) from None


def render_model_list(models: Sequence[PretrainedModel]) -> str:
    """Return the text of the file that lists `models`."""
    return f"{_LIST_HEADER}version = {MODEL_LIST_VERSION}\n{_render_entries(models)}"


def _render_entries(models: Sequence[PretrainedModel]) -> str:
    lines = list[str]()
    for model in sorted(models, key=lambda model: model.name):
        lines += ["", "[[model]]", f'name = "{model.name}"', f'revision = "{model.revision}"', "", "[model.files]"]
        lines += [f'"{file.path}" = {{ size = {file.size}, sha256 = "{file.sha256}" }}' for file in model.files]
    return "".join(f"{line}\n" for line in lines)


def model_cache_path(models: Sequence[PretrainedModel], folder: ProjectDir, home: Path) -> Path:
    """Return the directory for exactly these models. All studies of a site keep theirs in the site's home."""
    site = find_study_site(folder.path)
    digest = hashlib.sha256(_render_entries(models).encode()).hexdigest()
    return (home if site is None else site / PEER_HOME_DIR) / PRETRAINED_CACHE_DIR / digest


def find_model_cache(program_files: Mapping[str, bytes], folder: ProjectDir, home: Path) -> Path | None:
    """Return the directory with a script's pretrained models, or None if it lists none. Nothing is downloaded.

    A file gets its name in that directory only after its digest was verified, so only sizes are compared here.

    Raises:
        ConfigError: If the list is invalid, or a model has not been fetched.
    """
    if not (models := read_model_list(program_files)):
        return None
    cache = model_cache_path(models, folder, home)
    for model in models:
        paths = {model.location(cache, file): file.size for file in model.files}
        paths[model.main_reference(cache)] = len(model.revision)
        if not all(path.is_file() and path.stat().st_size == size for path, size in paths.items()):
            raise ConfigError(
                f"The training script needs the pretrained model {model.name}, which this site has not fetched.",
                "Models are fetched when you approve the script. To fetch them now, run `swarmp2p pretrained fetch` in "
                "the directory of the project or study.",
            )
    return cache
