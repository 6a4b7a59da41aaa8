"""Pins pretrained models on the Hugging Face Hub, and fetches and verifies the files of pinned models.

The files are only copied and hashed here. Nothing but the training script ever loads them.
"""

import errno
import hashlib
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.files import fsync_file
from swarmp2p.common.locks import open_locked
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.sandbox.pretrained_models import (
    DATA_ONLY_SUFFIXES,
    MODEL_LIST_PATH,
    PretrainedFile,
    PretrainedModel,
    format_size,
    is_valid_model_file_path,
    is_valid_model_name,
    model_cache_path,
)
from swarmp2p.sandbox.untrusted_output import sanitize_line

DEFAULT_HUB_URL = "https://huggingface.co"
OTHER_FORMAT_DIRECTORIES = ("coreml/", "onnx/", "openvino/", "original/", "runs/")
"""The directories in which repositories keep exports and logs, which are left out by default."""
_STAGING_DIR = "unfinished"
_OFFLINE_HINT = (
    "If this machine cannot reach the Hub, set HF_ENDPOINT to a mirror, or set HF_HUB_CACHE to a Hugging Face cache "
    "that holds the listed revision. See docs/guides/training/pretrained-models.md."
)


def hub_url(*, public: bool = False) -> str:
    """Return the URL of the Hub or of this site's mirror. With `public`, it has only the scheme, host and port."""
    url = os.environ.get("HF_ENDPOINT", "").rstrip("/") or DEFAULT_HUB_URL
    if not public:
        return url
    with suppress(ValueError):
        if (parts := urlsplit(url)).scheme in ("http", "https") and parts.hostname:
            return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
    raise ConfigError(
        "HF_ENDPOINT is not a valid URL.", "Set it to a URL such as https://hub.example.org, or unset it."
    )


def pin_model(
    name: str, revision: str = "main", include: Sequence[str] = (), exclude: Sequence[str] = ()
) -> PretrainedModel:
    """Look up a model on the Hub, and return its current commit and the digests of the files that loading it needs.

    Args:
        name: The name of the model, as the training script passes it to `from_pretrained`.
        revision: A branch, tag or commit.
        include: Patterns of files to list in addition to the safetensors weights, settings and vocabularies.
        exclude: Patterns of files to leave out.

    Raises:
        ConfigError: If the model cannot be read, a pattern matches nothing, or no weights are selected.
    """
    if not is_valid_model_name(name):
        raise ConfigError(
            f"{name!r:.80} is not the name of a model on the Hugging Face Hub.",
            "Pass a name such as microsoft/resnet-50, not a URL or a path. The names of timm's models start with timm/.",
        )
    with _hub_requests(name), TemporaryDirectory() as scratch:
        from huggingface_hub import HfApi
        from huggingface_hub.hf_api import RepoFile

        api = HfApi(endpoint=hub_url())
        commit = str(api.model_info(name, revision=revision).sha)
        entries = api.list_repo_tree(name, revision=commit, recursive=True)
        available = {entry.path: entry for entry in entries if isinstance(entry, RepoFile)}
        files = []
        for path in _select_files(name, sorted(available), include, exclude):
            size, large_file = available[path].size, available[path].lfs
            # The Hub knows the SHA-256 digests of large files only.
            digest = large_file.sha256 if large_file else _sha256(_download(name, commit, path, Path(scratch)))
            files.append(PretrainedFile(path, size, digest))
    return PretrainedModel(name, commit, tuple(files))


def _select_files(name: str, paths: Sequence[str], include: Sequence[str], exclude: Sequence[str]) -> list[str]:
    def matching(patterns: Sequence[str]) -> set[str]:
        return {path for path in paths for pattern in patterns if fnmatchcase(path, pattern)}

    listing = sanitize_line(", ".join(paths), 600)
    for pattern in (*include, *exclude):
        if not matching([pattern]):
            raise ConfigError(f"No file of {name} matches {pattern!r}.", f"Choose from its files: {listing}")
    default = {
        path
        for path in filter(is_valid_model_file_path, paths)
        if path.endswith(DATA_ONLY_SUFFIXES) and not path.startswith(OTHER_FORMAT_DIRECTORIES)
    }
    selected = sorted((default | matching(include)) - matching(exclude))
    if not include and not any(path.endswith(".safetensors") for path in selected):
        raise ConfigError(
            f"{name} has no weights in the safetensors format{' that are not excluded' * bool(exclude)}.",
            "Prefer a model that has them, because pickle files such as pytorch_model.bin can run code. To use this "
            f"model anyway, name its weights with --include. Its files are: {listing}",
        )
    for path in selected:
        if not is_valid_model_file_path(path):
            raise ConfigError(f"The file name {path!r:.80} of {name} is not supported.", "Leave it out with --exclude.")
    return selected


def fetch_models(
    models: Sequence[PretrainedModel], folder: ProjectDir, home: Path, report: Callable[[str], None]
) -> None:
    """Make sure that this site has verified copies of `models`. Call this only with the operator's consent.

    Each file is taken from the site's earlier downloads, or else from the user's Hugging Face cache, or else from the
    Hub. Files that are already in place are verified again. An interrupted call keeps the files that it has finished.

    Raises:
        ConfigError: If a file cannot be obtained, differs from the list, or does not fit on the disk.
    """
    if not models:
        return
    cache = model_cache_path(models, folder, home)
    cache.parent.parent.mkdir(exist_ok=True, mode=0o700)
    cache.mkdir(parents=True, exist_ok=True)
    lock, staging = open_locked(cache.parent, directory=True), cache.parent / _STAGING_DIR
    try:
        for model in models:
            missing = [file for file in model.files if not _reuse_earlier_download(model, file, cache)]
            if missing:
                report(f"Fetching the pretrained model {model.name} ({format_size(model.size)}) …")
                remove_tree(staging)
                staging.mkdir()
                if shutil.disk_usage(staging).free < sum(file.size for file in missing):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            for file in missing:
                _move_into_place(_obtain_verified_file(model, file, staging), model.location(cache, file))
            if not (reference := model.main_reference(cache)).exists() or reference.read_text() != model.revision:
                reference.parent.mkdir(exist_ok=True)
                reference.write_text(model.revision)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise ConfigError(
            f"The disk that holds {cache.parent} has no space for the pretrained models, which need "
            f"{format_size(sum(model.size for model in models))}.",
            "Free some disk space, and run the command again.",
        ) from None
    finally:
        remove_tree(staging)
        os.close(lock)


def _reuse_earlier_download(model: PretrainedModel, file: PretrainedFile, cache: Path) -> bool:
    """Return whether `cache` has an intact copy of `file`, after linking one from the cache of another list if needed."""
    target = model.location(cache, file)
    if _matches(target, file):
        return True
    target.unlink(missing_ok=True)
    target.parent.mkdir(parents=True, exist_ok=True)
    for other in cache.parent.iterdir():
        with suppress(OSError):  # Some file systems have no hard links.
            if _matches(source := model.location(other, file), file):
                target.hardlink_to(source)
                return True
    return False


def _obtain_verified_file(model: PretrainedModel, file: PretrainedFile, staging: Path) -> Path:
    with _hub_requests(model.name):
        from huggingface_hub import get_hf_file_metadata, hf_hub_url, try_to_load_from_cache

        own_copy = try_to_load_from_cache(model.name, file.path, revision=model.revision)
        # The copy is what gets verified, because other programs can change the user's cache at any time.
        if isinstance(own_copy, str) and _matches(copy := Path(shutil.copyfile(own_copy, staging / "copy")), file):
            return copy
        url = hf_hub_url(model.name, file.path, revision=model.revision, endpoint=hub_url())
        if (
            get_hf_file_metadata(url, endpoint=hub_url()).size == file.size
        ):  # The site has approved only the listed size.
            path = _download(model.name, model.revision, file.path, staging)
            if _matches(path, file):
                return path
    raise ConfigError(
        f"The file {file.path} of the pretrained model {model.name} on {hub_url(public=True)} does not have the size "
        f"and SHA-256 digest that {MODEL_LIST_PATH} states, so it was discarded.",
        f"Try again, and check your mirror or proxy. If the list is wrong, the script's author has to run "
        f"`swarmp2p pretrained add {model.name}` again.",
    )


def _download(name: str, commit: str, path: str, directory: Path) -> Path:
    from huggingface_hub import hf_hub_download

    return Path(
        hf_hub_download(
            name, path, revision=commit, endpoint=hub_url(), cache_dir=directory, local_dir=directory / commit
        )
    )


def _move_into_place(source: Path, target: Path) -> None:
    fsync_file(source)
    source.chmod(0o444)
    source.replace(target)


def _matches(path: Path, file: PretrainedFile) -> bool:
    return path.is_file() and path.stat().st_size == file.size and _sha256(path) == file.sha256


def _sha256(path: Path) -> str:
    with path.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


@contextmanager
def _hub_requests(name: str) -> Iterator[None]:
    """Switch off the telemetry of `huggingface_hub`, and translate its errors about the model `name`."""
    require_package_extra_installed("pretrained", "huggingface_hub")
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # The library's native download client reads only the variable.
    from huggingface_hub import constants, errors

    constants.HF_HUB_DISABLE_TELEMETRY, host = True, hub_url(public=True)
    login_hint = "run `hf auth login` or set HF_TOKEN. The training script never sees your token."
    try:
        yield
    except ConfigError:
        raise
    except errors.GatedRepoError:
        raise ConfigError(
            f"The pretrained model {name} is gated, and this site has no access to it.",
            f"Each site has to request access at {host}/{name}. Then {login_hint}",
        ) from None
    except errors.RepositoryNotFoundError:
        raise ConfigError(
            f"{host} has no public model named {name}.",
            f"Check the name. The names of timm's models start with timm/. For a private model, {login_hint}",
        ) from None
    except Exception as error:  # The errors of the HTTP client and of the native download client share no base class.
        is_missing = isinstance(error, errors.RevisionNotFoundError | errors.EntryNotFoundError)
        if is_missing and not isinstance(error, errors.LocalEntryNotFoundError):
            raise ConfigError(
                f"{host} does not have the requested revision of {name}, or lacks one of its files.",
                "Check the revision. If you use a mirror, check that it has this revision.",
            ) from None
        if os.strerror(errno.ENOSPC) in str(error) or getattr(error, "errno", None) == errno.EDQUOT:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), getattr(error, "filename", None)) from error
        cause = error.__cause__ if isinstance(error, errors.LocalEntryNotFoundError) and error.__cause__ else error
        detail = sanitize_line(" ".join(str(cause).replace(hub_url(), host).split()), 300).rstrip(".")
        raise ConfigError(
            f"Could not fetch the pretrained model {name} from {host}: {detail or type(cause).__name__}.",
            f"Run the command again to continue. {_OFFLINE_HINT}",
        ) from None
