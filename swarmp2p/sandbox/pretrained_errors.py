"""Errors in the training script's process about pretrained models that the script does not list."""

import os
import traceback
from collections.abc import Iterable
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from swarmp2p.sandbox.pretrained_models import (
    MODEL_LIST_FILE,
    MODEL_LIST_PATH,
    is_valid_model_name,
    model_directory,
)


def refuse_unlisted_models(program_dir: Path) -> None:
    """Make every request for an unlisted model fail, if the script in `program_dir` has a list of models.

    Offline, Transformers treats the files of an unknown model like optional files that do not exist. For example,
    `GPT2Tokenizer.from_pretrained` would return an empty vocabulary without any warning.
    """
    if not (program_dir / MODEL_LIST_FILE).exists() or find_spec("huggingface_hub") is None:
        return
    module: Any = import_module("huggingface_hub.file_download")
    download = module.hf_hub_download

    @wraps(download)
    def download_if_listed(repo_id: str, *arguments: Any, **options: Any) -> Any:
        try:
            return download(repo_id, *arguments, **options)
        except OSError as error:
            if not _is_cache_miss(error) or _is_in_cache(repo_id, options.get("cache_dir")):
                raise
            raise OSError(f"{MODEL_LIST_PATH} does not list {repo_id}.") from error

    module.hf_hub_download = download_if_listed


def explain_unlisted_model(errors: Iterable[BaseException]) -> tuple[str, str] | None:
    """Return a problem and a hint if one of a script's `errors` says that the offline Hugging Face cache lacks a file.

    The error does not name the model, so the name is taken from the arguments of the call that raised it.
    """
    for error in filter(_is_cache_miss, errors):
        calls = [frame.f_locals for frame, _ in traceback.walk_tb(error.__traceback__)]
        call = next((call for call in reversed(calls) if is_valid_model_name(call.get("repo_id"))), None)
        if call is None or call.get("repo_type") not in (None, "model"):
            continue
        name = call["repo_id"]
        if not _is_in_cache(name):
            return (
                f"The training script asked for the pretrained model {name}, which {MODEL_LIST_PATH} does not list.",
                f"The script's author has to run `swarmp2p pretrained add {name}`.",
            )
        return (
            f"The training script asked for {call.get('filename', 'the files')} of the pretrained model {name} at "
            f"revision {call.get('revision') or 'main'}, which {MODEL_LIST_PATH} does not list.",
            f"The script's author has to load the model without the arguments revision and cache_dir, or add the file "
            f"with `swarmp2p pretrained add {name} --include FILE`.",
        )
    return None


def _is_cache_miss(error: BaseException) -> bool:
    return any(kind.__name__ == "LocalEntryNotFoundError" for kind in type(error).__mro__)


def _is_in_cache(name: str, cache: str | Path | None = None) -> bool:
    cache = cache or os.environ.get("HF_HUB_CACHE")
    return cache is not None and model_directory(Path(cache), name).is_dir()
