"""The project directory of one attempt at a site: its creation, its models and its cleanup. All functions block."""

import os
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path

from swarmp2p.common.file_names import (
    BEST_MODEL_FILE,
    BUILTIN_BLOCKCHAIN_DIR,
    DRAFT_MANIFEST_FILE,
    INITIAL_MODEL_FILE,
    MANIFEST_FILE,
    PEER_HOME_DIR,
    TRAINING_SCRIPT_DIR,
)
from swarmp2p.common.files import fsync_directory, fsync_file, link_or_copy, write_file_readable_by_others
from swarmp2p.common.home import (
    CONTENT_STORE_FOLDER,
    LOCAL_MODEL_FILE,
    RECORD_FOLDER,
    SAVED_MODELS_FOLDER,
    generate_and_save_member_key,
)
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.state_files import save_command_state
from swarmp2p.control.audit.record import Record, load_record, record_path
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.ml.tied_tensors import copy_with_aliases, is_loadable_as_stored
from swarmp2p.peer.files.saved_models import SavedModels, exported_schema
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.programs.project_dir import DATA_DIR, STATEFUL_BEST_MODEL_FILE, ProjectDir
from swarmp2p.programs.statistics_program import TOTALS_FILE, find_final_model, holds_statistics
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.sandbox.dry_run import SCRATCH_DIR, TrainingScriptRunner, render_manifest_toml_for_script
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.studies.documents import SiteId, Start
from swarmp2p.studies.privacy_budget import carry_over_spending, choose_ledger, require_allowed_epsilon
from swarmp2p.studies.results.attempt_manifest import deployed_manifest
from swarmp2p.studies.state import ATTEMPT_FILE, Attempt, RunState, read_attempt_note

NODE_LOG_FILE = "node.log"


def create_project(run: RunState, path: Path) -> TrainingScriptRunner:
    """Create a project directory with a run's approved script, dataset and parameters, and return its script runner."""
    _write_project_files(run, path)
    return configure_project(run, path)


def _write_project_files(run: RunState, path: Path) -> None:
    site, study = run.study.store.site, run.study
    remove_tree(path)
    (path / PEER_HOME_DIR).mkdir(parents=True, mode=0o700)
    site.load_program(study.id, study.plan.program).write(path / TRAINING_SCRIPT_DIR)
    write_file_readable_by_others(path / DRAFT_MANIFEST_FILE, render_manifest_toml_for_script(study.terms.full))


def configure_project(run: RunState, path: Path, start: Start | None = None) -> TrainingScriptRunner:
    """Apply the site's approval to a run's project directory, and return its script runner."""
    site, approval = run.study.store.site, run.study.store.site.approval(run.study.id)
    if approval is None:
        raise ConfigError(f"This site has not approved the study {run.study.directory.name}.")
    if not Path(approval.dataset).is_dir():
        raise ConfigError(f"The approved dataset {approval.dataset} no longer exists.", "Restore the directory.")
    (path / DATA_DIR).unlink(missing_ok=True)
    (path / DATA_DIR).symlink_to(approval.dataset)
    remaining = sum(other is run or not other.is_over for other in run.study.runs)
    runner = TrainingScriptRunner(ProjectDir(path), path / PEER_HOME_DIR, approval.sandboxed)
    dataset, earlier = Path(approval.dataset).resolve(), StudyRunSettings.load(path)
    remaining = remaining if earlier is None else earlier.remaining_runs
    ledger = choose_ledger(site, dataset, runner.ledger_name)  # An attempt that has begun keeps its ledger.
    require_allowed_epsilon(run.study.store, dataset, ledger, run.study.terms.full.epsilon)
    carry_over_spending(site, dataset, ledger)
    settings = StudyRunSettings(str(site.path), run.study.plan.params_at(site.id, run.index), ledger, remaining)
    if start is not None:
        settings = replace(
            settings, round_log=str(run.round_log_file), rounds_done=start.rounds_done, sites=[*start.sites]
        )
    settings.save(path)
    return runner


@dataclass(frozen=True)
class RunFolder:
    """The directory of one attempt. It is `runs/LABEL` until a later attempt renames it to `runs/LABEL@NUMBER`."""

    attempt: Attempt

    @property
    def path(self) -> Path:
        latest = self.attempt.run.directory
        is_latest = read_attempt_note(latest).get("attempt") == self.attempt.id
        return latest if is_latest else latest.with_name(f"{latest.name}@{self.attempt.start.number}")

    @property
    def home(self) -> Path:
        return self.path / PEER_HOME_DIR

    @property
    def exists(self) -> bool:
        return read_attempt_note(self.path).get("attempt") == self.attempt.id

    @property
    def is_settled(self) -> bool:
        """Whether the run is over and the folder holds only what is kept for good."""
        return self.exists and bool(read_attempt_note(self.path).get("settled"))

    def create(self) -> None:
        """Create the folder with a new key, unless it exists, and move an earlier attempt's folder out of the way."""
        run, latest = self.attempt.run, self.attempt.run.directory
        if self.exists and self.path == latest:
            return
        source = self.path
        if not self.exists:
            source = latest.with_name(f".{latest.name}.part")
            site = run.study.store.site
            if run.reported and site.approval(run.study.id) is None:  # The folder gets results, but no dataset.
                _write_project_files(run, source)
                StudyRunSettings(str(site.path), run.study.plan.params_at(site.id, run.index), "", 1).save(source)
            else:
                create_project(run, source)
            generate_and_save_member_key(source / PEER_HOME_DIR)
            name, plan = run.study.store.names()[run.study.store.site.id], run.study.plan
            NodeSettings(name=name, tell=plan.tell, lend=plan.lend).save(source / PEER_HOME_DIR)
            self._write_note(source, settled=False)
        if latest.exists():
            note = read_attempt_note(latest)
            if (latest / MANIFEST_FILE).exists() or not note:
                latest.rename(latest.with_name(f"{latest.name}@{note.get('number', 0)}"))
            else:
                remove_tree(latest)
        source.rename(latest)
        fsync_directory(latest.parent)

    def _write_note(self, folder: Path, *, settled: bool, verified: bool = False) -> None:
        note = {"attempt": self.attempt.id, "number": self.attempt.start.number, "settled": settled}
        save_command_state(folder / PEER_HOME_DIR / ATTEMPT_FILE, note | {"verified": verified})

    def write_manifest(self, manifest: Manifest, names: dict[SiteId, str]) -> None:
        """Write `swarm.toml`, and the names of the sites for which the swarm's keys act."""
        write_file_readable_by_others(self.path / MANIFEST_FILE, render(manifest))
        (self.path / DRAFT_MANIFEST_FILE).unlink(missing_ok=True)
        with_names(names_file(self.path / MANIFEST_FILE), {key: names[site] for site, key in self.attempt.keys.items()})

    # Results

    @property
    def record_file(self) -> Path:
        return record_path(self.home, deployed_manifest(self.attempt))

    def record_status(self) -> os.stat_result | None:
        """Return the size and modification time of the record, without trusting the host's manifest to name its file."""
        return next((path.stat() for path in self.home.glob(f"{RECORD_FOLDER}/*.jsonl")), None)

    def record(self) -> Record | None:
        """Return the verified record of the attempt's swarm, or None if this site has no valid one."""
        try:
            return load_record(self.record_file, deployed_manifest(self.attempt))
        except (SwarmError, OSError):
            return None

    def find_model(self, digest: Digest) -> Path | None:
        """Return a file in the folder that has exactly the model `digest`, or None if there is none."""
        candidates = (
            self.home / CONTENT_STORE_FOLDER / "objects" / digest.hex(),
            self.home / STATEFUL_BEST_MODEL_FILE,
            find_final_model(self.path, self.home),
            self.path / INITIAL_MODEL_FILE,
        )
        return next((path for path in candidates if has_digest(path, digest)), None) if self.exists else None

    def newest_model(self) -> tuple[int, Path | None]:
        """Return the newest verified model that is stored here, after the run's total number of rounds in it.

        The number is -1 if there is no model.
        """
        start, record = self.attempt.start, self.record() if self.exists else None
        merged = () if record is None else record.lineage[1:]
        for rounds, digest in reversed([*enumerate((bytes.fromhex(start.model), *merged), start.rounds_done)]):
            if (path := self.find_model(digest)) is not None:
                return rounds, path
        return -1, None

    def keep_best_model(self, stored: Path, manifest: Manifest) -> None:
        """Save the best model for good, given the file in which the swarm stored it."""
        schema = read_schema(stored)
        weights = exported_schema(stored, rule_from_id(manifest.rule))
        if holds_statistics(schema.by_name()):
            replace_with_copy(stored, self.home / TOTALS_FILE)
        elif weights.head == schema.head and is_loadable_as_stored(schema):
            replace_with_copy(stored, self.path / BEST_MODEL_FILE)
        else:
            replace_with_copy(stored, self.home / STATEFUL_BEST_MODEL_FILE)
            copy_with_aliases(stored, self.path / BEST_MODEL_FILE, weights)

    def discard_working_files(self) -> None:
        """Delete the updates, the intermediate models and the chain."""
        for name in (
            (CONTENT_STORE_FOLDER, SAVED_MODELS_FOLDER, BUILTIN_BLOCKCHAIN_DIR, SCRATCH_DIR) if self.exists else ()
        ):
            remove_tree(self.home / name)

    def settle(self, *, verified: bool) -> None:
        """Keep only the best model, the results, the record, the signed tables and the log.

        `verified` says that the record is complete and has passed its audit.
        """
        if not self.exists:
            return
        self.discard_working_files()
        for model in (self.path / INITIAL_MODEL_FILE, *self.home.glob(f"sites/*/{LOCAL_MODEL_FILE}")):
            model.unlink(missing_ok=True)
        if verified:
            self._save_best_model_in_home()
        if (self.path / MANIFEST_FILE).exists():  # Without a node's address, commands read the record.
            manifest = replace(deployed_manifest(self.attempt), rpc=())
            write_file_readable_by_others(self.path / MANIFEST_FILE, render(manifest))
        self._write_note(self.path, settled=True, verified=verified)

    def _save_best_model_in_home(self) -> None:
        """Link the kept model to the place where `swarmp2p export` and `load_weights` look in every home."""
        record = self.record()
        if record is None or (kept := self.find_model(record.best)) is None:
            return
        manifest = deployed_manifest(self.attempt)
        saved = SavedModels(self.home, manifest.contract, rule_from_id(manifest.rule), keeps_fallback=False)
        saved.save("best", record.best, kept)
        if record.best == record.lineage[-1]:
            saved.save("latest", record.best, kept)


def has_results(run: RunState) -> bool:
    """Return whether a run has finished, and this site has stored its verified results."""
    return (finished := run.finished) is not None and RunFolder(finished).is_settled


def is_settled(run: RunState) -> bool:
    """Return whether this site has nothing left to do for a run that has ended."""
    if run.reported and not has_results(run):
        return False
    return all(folder.is_settled or not folder.exists for folder in map(RunFolder, run.attempts))


def export_best_stored_model(home: Path, manifest: Manifest, destination: Path) -> bool:
    """Export an unfinished swarm's best merged model, or else the newest that `home` has. Return whether there is one."""
    if not (path := record_path(home, manifest)).exists():
        return False
    record = load_record(path, manifest)
    for digest in (record.best, *reversed(record.lineage)):
        stored = home / CONTENT_STORE_FOLDER / "objects" / digest.hex()
        if digest != record.lineage[0] and has_digest(stored, digest):
            copy_with_aliases(stored, destination, exported_schema(stored, rule_from_id(manifest.rule)))
            return True
    return False


def has_digest(path: Path, digest: Digest) -> bool:
    """Return whether `path` is a file with this content digest."""
    try:
        status = path.stat()
        return _hash_unchanged_file(path, status.st_ino, status.st_size, status.st_mtime_ns) == digest
    except OSError:
        return False


@lru_cache(maxsize=16)
def _hash_unchanged_file(path: Path, *_identity: int) -> Digest:
    return hash_file(path).digest


def replace_with_copy(source: Path, destination: Path) -> None:
    """Atomically give `destination` the content of `source`, without using more disk space where that is possible."""
    if destination.exists() and destination.samefile(source):
        return
    temporary = destination.with_name(f".{destination.name}.part")
    temporary.unlink(missing_ok=True)
    link_or_copy(source, temporary)
    fsync_file(temporary)
    temporary.replace(destination)
