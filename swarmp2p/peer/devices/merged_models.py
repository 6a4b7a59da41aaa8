"""The merged models and releases that a member serves to readers. They are those of `load_weights`, and never updates."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from swarmp2p.common.files import link_or_copy
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.device.protocol import Message
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.peer.devices.downloads import Download, Downloads
from swarmp2p.peer.files.release_files import find_stored_release, release_path
from swarmp2p.peer.files.saved_models import (
    find_served_models,
    names_release,
    parse_model_kind,
    read_default_model,
    read_model_rounds,
    write_exported_model,
)
from swarmp2p.peer.state.model_files import ScratchFiles


class _StoredModel(NamedTuple):
    path: Path
    digest: str
    rule: str
    training_round: int
    release: str | None = None


class MergedModelDownloads:
    """The exports of one home's models, each of which is verified and written once."""

    def __init__(self, home: Path, scratch: Callable[[], Path]) -> None:
        self._home = home
        self._scratch = scratch
        self._downloads = Downloads()
        self._lock = trio.Lock()

    async def read_piece(self, request: Message) -> Message:
        which = request.get("which", str)
        download = self._downloads.find_unfinished(which, request)
        if download is None:
            async with self._lock:
                download = await trio.to_thread.run_sync(self._load, which)
        return download.read_piece(request)

    def _load(self, which: str) -> Download:
        model = self._find(which or None)
        if (download := self._downloads.get(which, model)) is not None:
            return download
        if (hashed := hash_file(model.path)).digest.hex() != model.digest:
            raise ContentCorrupt("This member's copy of the model is damaged.")
        description = {
            "cid": cid_text(hashed.digest, hashed.size),
            "training_round": model.training_round or None,
            "release": model.release,
        }
        with ScratchFiles(self._scratch) as scratch:
            path = scratch.new_path()
            write_exported_model(model.path, path, rule_from_id(model.rule), partial(link_or_copy, model.path, path))
            with path.open("rb") as file:
                download = Download.of(file, description)
        self._downloads.add(which, model, download)
        return download

    def _find(self, which: str | None) -> _StoredModel:
        home = self._home
        if which is not None and names_release(which):
            release = find_stored_release(home, which)
            path = release_path(home, release.digest)
            return _StoredModel(path, release.digest, release.rule, release.training_round, release.name)
        kind = read_default_model(home) if which is None else parse_model_kind(which)
        if (served := find_served_models(home, kind, skips_withheld=which in (None, "best"))) is None:
            raise ContentUnavailable("This member has no such model yet.")
        digest = served.paths[0].name.rpartition("-")[2]
        rounds = read_model_rounds(served.folder, bytes.fromhex(digest))
        return _StoredModel(served.paths[0], digest, served.swarm.rule, rounds.training_round)
