"""The export of a home's best or latest model from its files alone, also while a peer is running there.

The record, the status file and the saved models each name a model, and any of them may lag behind the others.
"""

import logging
import math
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from swarmp2p.common.experiment_names import EXPERIMENTS_FOLDER
from swarmp2p.common.file_names import BEST_MODEL_FILE, BUILTIN_BLOCKCHAIN_DIR, MANIFEST_FILE, STUDY_RUN_FILE
from swarmp2p.common.files import fsync_directory, fsync_file, translate_disk_full_errors
from swarmp2p.common.home import CONTENT_STORE_FOLDER, SAVED_MODELS_FOLDER
from swarmp2p.control.audit.record import Record, load_own_record, record_path
from swarmp2p.control.audit.record_file import RecordMissing
from swarmp2p.control.terms.document_store import has_ballot_to_continue
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable, SwarmError
from swarmp2p.core.handover import EarlierTraining
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.training_summary import ModelSummary, TrainingSummary
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file, parse_cid
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.peer.files.personal_weights import find_personal_layers
from swarmp2p.peer.files.release_files import find_stored_release, release_path
from swarmp2p.peer.files.roster_file import read_earlier_training
from swarmp2p.peer.files.saved_models import (
    MODEL_KINDS,
    ModelKind,
    explain_worse_saved_model,
    find_served_models,
    list_saved_models,
    names_release,
    parse_model_kind,
    read_saved_swarm,
    write_exported_model,
)
from swarmp2p.peer.hosting.home_description import find_manifest
from swarmp2p.peer.status.status_file import read_status
from swarmp2p.programs.project_dir import STATEFUL_BEST_MODEL_FILE
from swarmp2p.reporting.record_follower import RecordFollower

_log = logging.getLogger(__name__)

MAX_EXPORT_ATTEMPTS = 5
"""How often the model is chosen, because a running peer may delete it before it is opened."""
RECORD_WAIT_TIMEOUT = 5.0
"""Seconds to wait for a running peer to record the round of the exported model."""
_RECORD_POLL_INTERVAL = 0.2


@dataclass(frozen=True, slots=True)
class ExportedModel:
    """The result of an export.

    Attributes:
        cid: The model's CID in the swarm.
        merged: The rounds that merged the model, or None if the home's record does not reach that far.
        has_stopped: Whether the home has seen the training stop.
        missing_cid: The CID of the model that should have been exported instead, if the home lacks it.
        missing: The rounds that merged that model, if they are known.
        terms: The manifest of the model's swarm, if it is known. During a handover, that is the swarm which has ended.
        summary: The training according to the home's record, if there is one.
        tally: The count of the merges that lead to the model, or None if the home's record does not reach that far.
        is_best_judged: Whether validation has chosen the swarm's best model, or None if the home does not know.
        best_note: The explanation if too few members have validated.
        warning: The explanation if the swarm's other model is clearly better on the member's validation data.
        missing_layers: The names of the member's personal layers, which the file lacks.
        release: The release's name, if one was asked for.
    """

    cid: str
    merged: ModelSummary | None
    has_stopped: bool
    missing_cid: str | None = None
    missing: ModelSummary | None = None
    terms: Manifest | None = None
    summary: TrainingSummary | None = None
    tally: MergeTally | None = None
    is_best_judged: bool | None = None
    best_note: str = ""
    warning: str = ""
    missing_layers: tuple[str, ...] = ()
    release: str | None = None

    @property
    def is_final(self) -> bool:
        """Whether this is the model with which the swarm has ended."""
        return self.has_stopped and self.missing_cid is None


class _Source(NamedTuple):
    """A swarm to export from. `folder` has its saved models and its status file, while the rest stays in the home."""

    folder: Path
    contract: Address
    rule: str
    manifest: Manifest | None
    is_continued: bool = False
    """Whether a handover to another swarm has begun."""


class _HomeModels:
    """A snapshot of the models that a home stores and has heard of."""

    def __init__(self, home: Path, source: _Source) -> None:
        manifest = source.manifest
        self._home = home
        self._genesis = None if manifest is None else manifest.genesis
        self._earlier = EarlierTraining() if manifest is None else read_earlier_training(home, manifest)
        self._inherited = {model.digest: model for model in (self._earlier.best, self._earlier.initial) if model}
        self.record = None if manifest is None else _read_record(home, manifest)
        self.summary: TrainingSummary | None = None
        if self.record is not None:
            history = self.record.history
            self._tally = history.tally(history.view.head_round)
            self.summary = TrainingSummary(history.view, history.config, self._earlier, self._tally)
        self.status: dict[str, Any] = read_status(source.folder, source.contract) or {}
        saved_swarm = read_saved_swarm(source.folder)
        is_same_swarm = saved_swarm is not None and saved_swarm.contract == source.contract
        self._saved = {kind: list_saved_models(source.folder, kind) if is_same_swarm else [] for kind in MODEL_KINDS}
        self._rounds = _rounds_by_model(self.record)
        self._lineage = set(self.record.lineage if self.record else ())

    def has_stopped_with(self, kind: ModelKind, model: Digest) -> bool:
        """Return whether the newest file that names `model` shows the swarm as stopped."""
        status, record = self.status, self.record
        hosts_chain = (self._home / BUILTIN_BLOCKCHAIN_DIR).is_dir()
        if record is not None and hosts_chain and has_ballot_to_continue(self._home, record.history.view):
            return False  # `swarmp2p vote send` may have executed it while no peer kept the record.
        if record is not None and kind == "best" and not status.get("ended", True):
            view = record.history.view
            if model != view.head and view.judged_round != view.head_round:
                return False  # The final reports may still make the last model the best one.
        is_status_current = record is None or status.get("round", 0) >= record.last_round
        if is_status_current and status.get("phase") == "stopped" and model == self._reported(kind):
            return True
        if record is None or record.last_round < status.get("round", 0):
            return False
        return record.is_complete and model == self._recorded(kind)

    def _recorded(self, kind: ModelKind) -> Digest | None:
        if self.summary is None:
            return None
        return self.summary.best.digest if kind == "best" else self.summary.latest.digest

    def _reported(self, kind: ModelKind) -> Digest | None:
        text = self.status.get("best" if kind == "best" else "head")
        return parse_cid(text) if text else None

    def describe(self, kind: ModelKind, model: Digest) -> ModelSummary | None:
        """Return the rounds that merged a model, or None if the record does not reach that far."""
        summary = self.summary
        if summary is not None and model == self._recorded(kind):
            return summary.best if kind == "best" else summary.latest
        if earlier := self._inherited.get(model):
            return ModelSummary(model, earlier.number or None, 0, earlier)
        if model == self._genesis:
            return ModelSummary(model, 0, 0)
        if summary is not None and model in self._rounds:
            return summary.describe_model(model, self._rounds[model])
        return None

    def is_untrained(self, model: Digest | None) -> bool:
        return model is None or (model == self._genesis and model not in self._inherited)

    def count_contributions(self, model: ModelSummary) -> MergeTally | None:
        if self.record is None or self.summary is None:  # Then only an inherited model has a known round.
            return self._earlier.continue_tally(model.earlier, MergeTally())
        is_head = model.contract_round == self._tally.head_round
        own = self._tally if is_head else self.record.history.tally(model.contract_round)
        return self.summary.count_contributions(model, own)

    def find_current(self, kind: ModelKind) -> Digest | None:
        """Return the newest model of a kind that any file names."""
        recorded = self._recorded(kind)
        reported = self._reported(kind)
        saved = next((digest for digest, _ in self._saved[kind]), None)
        # A peer writes its status when it exits, but seldom before.
        if self.status.get("ended") and (self.record is None or self.status["round"] > self.record.last_round):
            return reported
        candidates = (reported, saved, recorded) if self.status.get("ended") else (saved, reported, recorded)
        return max((item for item in candidates if item and not self._is_withdrawn(item)), key=self._rank, default=None)

    def _rank(self, model: Digest) -> tuple[float, int]:
        """Order the models by their age. One that the record lacks is the newest."""
        if earlier := self._inherited.get(model):
            return 0, earlier.number
        return 0 if model == self._genesis else self._rounds.get(model, math.inf), 0

    def _is_withdrawn(self, model: Digest) -> bool:
        """Return whether the members have returned to an earlier model, by a rollback or by reopening the swarm."""
        return model in self._rounds and model not in self._lineage

    def list_files(self, kind: ModelKind, current: Digest) -> Iterator[tuple[Digest, Path]]:
        """Yield the files that may hold the model `current`, followed by those of earlier models of its kind."""
        yield from (item for items in self._saved.values() for item in items if item[0] == current)
        yield current, self._home / CONTENT_STORE_FOLDER / "objects" / current.hex()
        if _is_finished_study_run(self._home) and current == self._recorded("best"):
            # A stored run may have no saved models.
            yield current, self._home / STATEFUL_BEST_MODEL_FILE
            yield current, self._home.parent / BEST_MODEL_FILE
        yield from (item for item in self._saved[kind] if item[0] != current and not self._is_withdrawn(item[0]))


def _is_finished_study_run(home: Path) -> bool:
    return (home / STUDY_RUN_FILE).exists() and not (home / CONTENT_STORE_FOLDER).exists()


def _read_record(home: Path, manifest: Manifest) -> Record | None:
    try:
        return load_own_record(record_path(home, manifest), manifest)
    except RecordMissing:
        return None
    except SwarmError as error:
        _log.warning("Exporting without the local record: %s", error)
        return None


def _rounds_by_model(record: Record | None) -> dict[Digest, int]:
    """Map each merged model to its round. If several rounds merged the same bytes, the contract's choice counts."""
    if record is None:
        return {}
    view = record.history.view
    rounds = {result.merged: round_ for round_, result in sorted(record.history.results.items())}
    return rounds | {view.head: view.head_round}


def export_model(home: Path, manifest: Manifest | None, which: str, destination: Path) -> ExportedModel:
    """Write a home's model as `SwarmPeer.export` does. If the home lacks the newest one, write its predecessor.

    Without `manifest`, the swarm is that of the saved models, and the round may be unknown. During a handover, the models
    of the swarm that has ended stand in until its successor has any.

    Raises:
        ContentUnavailable: If the home has no such merged model.
        ContentCorrupt: If its only copies are damaged.
    """
    if names_release(which):
        return _export_release(home, which, destination)
    kind = parse_model_kind(which)
    first_error = None
    tried = set()
    for source in _list_sources(home, manifest, kind):
        if (source.folder, source.contract) not in tried:
            tried.add((source.folder, source.contract))
            try:
                return _export_from(home, source, kind, destination)
            except ContentUnavailable as error:
                first_error = first_error or error
    raise first_error or _no_model_error(home)


def _export_release(home: Path, which: str, destination: Path) -> ExportedModel:
    release = find_stored_release(home, which)
    digest = bytes.fromhex(release.digest)
    personal = find_personal_layers(home, bytes.fromhex(release.contract), digest, is_latest=False)
    missing_layers = () if personal is None else personal.names
    size = _write_if_intact(release_path(home, release.digest), digest, release.rule, destination, missing_layers)
    if size is None:
        raise ContentCorrupt(
            f"The release {release.name} in {home} is damaged.", "Start the peer, which fetches it again."
        )
    merged = ModelSummary(digest, release.training_round or None, release.contract_round)
    return ExportedModel(cid_text(digest, size), merged, True, missing_layers=missing_layers, release=release.name)


def _list_sources(home: Path, manifest: Manifest | None, kind: ModelKind) -> Iterator[_Source]:
    """Yield the swarm that was asked for, and then any whose saved models stand in for it. A handover may move them."""
    if manifest is not None:
        yield _Source(home, manifest.contract, manifest.rule, manifest)
    elif (saved := read_saved_swarm(home)) is not None:
        stored = _find_stored_manifest(home, saved.contract)  # A handover moves the manifest before the models.
        yield _Source(home, saved.contract, saved.rule, stored, is_continued=stored is not None)
    for _ in range(MAX_EXPORT_ATTEMPTS):
        if (served := find_served_models(home, kind)) is None:
            continue
        contract, rule = served.swarm
        is_moved = served.folder != home
        if manifest is None or manifest.contract == contract or (is_moved and _is_current_swarm(home, manifest)):
            yield _Source(served.folder, contract, rule, _find_stored_manifest(home, contract), is_continued=is_moved)


def _find_stored_manifest(home: Path, contract: Address) -> Manifest | None:
    """Return a swarm's manifest if the home has put it aside among its other experiments."""
    for path in home.glob(f"{EXPERIMENTS_FOLDER}/*/{MANIFEST_FILE}"):
        with suppress(SwarmError, OSError):
            if (stored := load_manifest(path)).contract == contract:
                return stored
    return None


def _is_current_swarm(home: Path, manifest: Manifest) -> bool:
    with suppress(SwarmError, OSError):
        return (path := find_manifest(home)) is not None and load_manifest(path).contract == manifest.contract
    return False


def _export_from(home: Path, source: _Source, kind: ModelKind, destination: Path) -> ExportedModel:
    previous = None
    for _ in range(MAX_EXPORT_ATTEMPTS):
        models = _HomeModels(home, source)
        current = models.find_current(kind)
        if current is None or models.is_untrained(current):
            if kind == "best" and not models.is_untrained(models.find_current("latest")):
                raise ContentUnavailable(
                    f"As far as {home} knows, the members have not found a merged model that is better than the "
                    "initial one.",
                    "Pass --latest to export the latest model.",
                )
            raise _no_model_error(home)
        files = list(models.list_files(kind, current))
        if files == previous:
            break
        previous = files
        for digest, path in files:
            is_latest = digest == models.find_current("latest")
            personal = find_personal_layers(home, source.contract, digest, is_latest=is_latest)
            missing_layers = () if personal is None else personal.names
            if (size := _write_if_intact(path, digest, source.rule, destination, missing_layers)) is None:
                continue
            has_stopped = models.has_stopped_with(kind, current) and not source.is_continued
            warning = explain_worse_saved_model(source.folder, digest)
            if models.describe(kind, digest) is None and _wait_until_recorded(home, source.manifest, models, digest):
                models = _HomeModels(home, source)
            model = ExportedModel(
                cid_text(digest, size),
                models.describe(kind, digest),
                has_stopped,
                terms=source.manifest,
                warning=warning,
                missing_layers=missing_layers,
            )
            if digest != current:
                model = replace(model, missing_cid=cid_text(current, size), missing=models.describe(kind, current))
            return _add_provenance(model, models)
    hint = "Start the peer while another member is running, or export the model at another member."
    if _is_finished_study_run(home):
        hint = "A study's finished run keeps only its best model. Export that one, here or at another site."
    if any(path.exists() for _, path in files):
        raise ContentCorrupt(f"The {kind} model in {home} is damaged.", hint)
    raise ContentUnavailable(f"The swarm's {kind} model is not stored in {home}.", hint)


def _add_provenance(model: ExportedModel, models: _HomeModels) -> ExportedModel:
    summary = models.summary
    if model.merged is not None:
        model = replace(model, summary=summary, tally=models.count_contributions(model.merged))
    if summary is not None and model.merged is not None:
        return replace(model, is_best_judged=summary.is_best_judged, best_note=summary.explain_missing_judgment())
    if models.status.get("best") not in (None, models.status.get("head")):
        return replace(model, is_best_judged=True)
    return replace(model, best_note="This home lacks the record that shows whether the members chose a best model.")


def _no_model_error(home: Path) -> ContentUnavailable:
    if (home / CONTENT_STORE_FOLDER).is_dir() and not (home / SAVED_MODELS_FOLDER).is_dir():
        return ContentUnavailable(
            f"The home directory {home} does not name a merged model.",
            "Run its peer once while the blockchain is reachable, such as with `swarmp2p observe`.",
        )
    return ContentUnavailable(
        f"There is no merged model in {home}.",
        "Run a peer with this home directory until it has received one, and see `swarmp2p status` for the progress.",
    )


def _write_if_intact(
    source: Path, digest: Digest, rule: str, destination: Path, personal: tuple[str, ...]
) -> int | None:
    """Export a stored model and return its size, or return None if it is missing or damaged.

    It is verified and converted as a private copy, because a running peer may delete or reuse the original.
    """
    with (
        translate_disk_full_errors(destination.parent),
        tempfile.TemporaryDirectory(prefix=".swarmp2p-export-", dir=destination.parent) as folder,
    ):
        copy = Path(folder) / "model.safetensors"
        try:
            shutil.copyfile(source, copy)
        except FileNotFoundError:
            return None
        hashed = hash_file(copy)
        if hashed.digest != digest:
            _log.warning("Skipping the damaged model %s", source)
            return None
        write_exported_model(copy, destination, rule_from_id(rule), partial(_move_durably, copy, destination), personal)
        return hashed.size


def _move_durably(source: Path, destination: Path) -> None:
    fsync_file(source)
    os.replace(source, destination)
    fsync_directory(destination.parent)


def _wait_until_recorded(home: Path, manifest: Manifest | None, models: _HomeModels, model: Digest) -> bool:
    """Return whether a running peer has recorded a model. It saves one at once, but records it only seconds later."""
    if manifest is None or not models.status or models.status["ended"]:
        return False
    records = RecordFollower(home, manifest)
    deadline = time.monotonic() + RECORD_WAIT_TIMEOUT
    while time.monotonic() < deadline:
        time.sleep(_RECORD_POLL_INTERVAL)
        if model in _rounds_by_model(records.read()):
            return True
    return False
