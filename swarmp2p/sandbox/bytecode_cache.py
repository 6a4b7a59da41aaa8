"""The directories in which sandboxed training scripts cache the bytecode of packages, shared by concurrent runs."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from swarmp2p.common.locks import locked, open_locked
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.sandbox.study_isolation import StudyIsolation

KEPT_CACHE_COUNT = 3


def bytecode_cache_name(script_digest: bytes, folder: ProjectDir, study: StudyIsolation | None) -> str:
    """Return the name of a training script's cache.

    A script can store anything in its cache, so only runs of the same study on the same dataset share one.
    """
    if study is None:
        return script_digest.hex()
    study_dir = folder.path if StudyRunSettings.load(folder.path) is None else folder.path.parent.parent
    return hashlib.sha256(script_digest + os.fsencode(f"{study_dir}\0{study.dataset}")).hexdigest()


@contextmanager
def use_bytecode_cache(path: Path) -> Iterator[None]:
    """Protect the cache `path` from removal during the block. Creating a cache removes old ones that nobody uses."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with ExitStack() as in_use:
        with ExitStack() as stack:
            stack.enter_context(locked(path.parent))
            if not path.exists():
                _remove_old_caches(path)
                path.mkdir()
            in_use.callback(os.close, open_locked(path, directory=True, shared=True))
        yield


def _remove_old_caches(new: Path) -> None:
    caches = sorted(new.parent.glob("*"), key=os.path.getmtime)
    for old in caches[:-KEPT_CACHE_COUNT]:
        with suppress(OSError):
            os.close(open_locked(old, wait=False, directory=True))
            remove_tree(old)
