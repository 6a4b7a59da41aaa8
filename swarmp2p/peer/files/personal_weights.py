"""The files in which a home keeps the tensors that its member trains, but does not share.

`personal/CONTRACT.safetensors` belongs to one swarm. Its successors start from it, but a new experiment does not, since
its personal layers would have seen data that the experiment may hold out.

Personal layers fit only the shared tensors with which they were trained. `personal/scored/CONTRACT-DIGEST.safetensors`
therefore has those with which a merged model was scored, for as long as it is or may become the best one.
`personal/CONTRACT.best.safetensors` is a link to the best model's file, and `personal/scored/kept-DIGEST.safetensors` to
that of a release.

No other member has these tensors, so each file has a checksum, and a damaged one is an error.
"""

import logging
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from swarmp2p.common.damaged_files import damaged_file_error
from swarmp2p.common.files import fsync_directory, link_or_copy
from swarmp2p.common.home import PERSONAL_WEIGHTS_FOLDER
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.errors import LearnerFailed, MalformedModel, SchemaMismatch
from swarmp2p.core.types import Address, Digest
from swarmp2p.ml.personal_layers import list_personal_layers
from swarmp2p.peer.files.checked_tensors import add_checksum, find_tensor_damage
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

_log = logging.getLogger(__name__)

UNSCORED_MODEL_WARNING = (
    "This member has not scored the best model, so it has no personal layers that go with it. Its latest ones may fit that "
    "model poorly. Evaluate the result, or use the latest model."
)
_DAMAGE_HINT = "Restore the file from a backup. To train the personal layers anew, move it away."
_BEST_SUFFIX = ".best.safetensors"
KEPT_PREFIX = "kept"


class PersonalWeightsFile:
    """The personal weights of one member in one swarm. All methods block."""

    def __init__(self, home: Path, contract: Address, roster: Roster | None = None) -> None:
        self._folder = home / PERSONAL_WEIGHTS_FOLDER
        self._paths = [self._folder / f"{each}.safetensors" for each in _list_contracts(contract, roster)]
        """The files of this swarm and of its predecessors, newest first."""
        self._staged = home / f"{PERSONAL_WEIGHTS_FOLDER}.tmp"
        self._is_staged = False

    def exists(self) -> bool:
        """Return whether the member has saved any personal weights."""
        return any(path.exists() for path in self._paths)

    def restore(self, learner: LearnerCapabilities) -> None:
        """Load the tensors of the best model into a learner, or else the latest ones, as `restore_latest` does."""
        _restore_first([self._paths[0].with_suffix(_BEST_SUFFIX), *self._paths], learner)

    def restore_latest(self, learner: LearnerCapabilities) -> None:
        """Load the tensors from which training continues, if there are any. Call this in the learner's thread.

        Raises:
            LearnerFailed: If the file is damaged or does not fit the learner. It is left as it is.
        """
        _restore_first(self._paths, learner)

    def return_to(self, earlier: Path, learner: LearnerCapabilities) -> None:
        """Continue the training from the tensors in `earlier`, also after a restart. Call this in the learner's thread."""
        _restore_first([earlier], learner)
        self.stage(learner)
        self.commit()

    def stage(self, learner: LearnerCapabilities) -> None:
        """Write the tensors that go with the update that is being created. Call this in the learner's thread."""
        self._is_staged = False
        if learner.save_personal_weights is not None:
            self._is_staged = learner.save_personal_weights(self._staged)
        if self._is_staged:
            add_checksum(self._staged)

    def commit(self) -> None:
        """Replace the saved tensors by the staged ones. Until then, a restart repeats the interval from the older ones."""
        if self._is_staged:
            self._is_staged = False
            self._folder.mkdir(exist_ok=True, mode=0o700)
            self._staged.replace(self._paths[0])
            fsync_directory(self._folder)


class ScoredPersonalWeights:
    """The personal weights with which a member has scored merged models. All methods block.

    Args:
        home: The member's home directory.
        contract: The swarm's contract.
        roster: The roster that names the swarm's predecessors.
        get_best: A function that returns the swarm's best model.
        get_inherited_best: A function that returns the best model that the swarm has inherited, if any.
    """

    def __init__(
        self,
        home: Path,
        contract: Address,
        roster: Roster | None,
        get_best: Callable[[], Digest],
        get_inherited_best: Callable[[], Digest | None],
    ) -> None:
        self._folder = home / PERSONAL_WEIGHTS_FOLDER
        self._scored = self._folder / "scored"
        self._staged = home / f"{PERSONAL_WEIGHTS_FOLDER}.scored.tmp"
        self._contracts = _list_contracts(contract, roster)
        self._get_best = get_best
        self._get_inherited_best = get_inherited_best
        self._lock = threading.Lock()
        self._has_warned = False

    def find(self, model: Digest) -> Path | None:
        """Return the file with which `model` was scored, if there is one."""
        paths = [self._path_of(model, contract) for contract in (*self._contracts, KEPT_PREFIX)]
        if model == self._get_inherited_best():  # A change of the training method gives it another digest.
            paths += [self._folder / f"{contract}{_BEST_SUFFIX}" for contract in self._contracts[1:]]
        return next(filter(Path.exists, paths), None)

    def find_or_warn(self, model: Digest, latest: Digest) -> Path | None:
        """Return the result of `find`, and warn once if an earlier model must do with the layers of the `latest` one."""
        path = self.find(model)
        if path is not None:
            _require_intact(path)
        has_layers = any((self._folder / f"{contract}.safetensors").exists() for contract in self._contracts)
        if path is None and model != latest and has_layers and not self._has_warned:
            self._has_warned = True
            _log.warning(UNSCORED_MODEL_WARNING)
        return path

    @contextmanager
    def loaded(self, model: Digest, learner: LearnerCapabilities, new_path: Callable[[], Path]) -> Iterator[None]:
        """Give a learner the tensors with which `model` was scored, if any, until the block ends.

        Call this in the learner's thread. `new_path` returns the path of a temporary file.
        """
        save = learner.save_personal_weights
        if save is None or (scored := self.find(model)) is None or not save(current := new_path()):
            yield
            return
        _load(scored, learner)
        try:
            yield
        finally:
            _load(current, learner)

    def record(self, model: Digest, learner: LearnerCapabilities, candidates: Collection[Digest]) -> None:
        """Save the tensors with which a learner has just scored `model` for the first time. Call this in its thread.

        Of the other files, only those of the best model and of the `candidates` for it are kept.
        """
        save = learner.save_personal_weights
        if save is None or self.find(model) is not None or not save(self._staged):
            return
        add_checksum(self._staged)
        own = self._contracts[0]
        with self._lock:
            self._folder.mkdir(exist_ok=True, mode=0o700)
            self._scored.mkdir(exist_ok=True, mode=0o700)
            self._staged.replace(self._path_of(model, own))
            fsync_directory(self._scored)
            kept = {self._path_of(each, own) for each in (model, self._get_best(), *candidates)}
            for outdated in {*self._scored.glob(f"{own}-*")} - kept:
                outdated.unlink()
        if model == self._get_best():
            self.link_best()

    def keep(self, model: Digest) -> None:
        """Keep the file with which a released `model` was scored, if there is one, until its experiment is deleted."""
        path = self._path_of(model, KEPT_PREFIX)
        with self._lock:
            if (source := self.find(model)) is not None and not path.exists():
                link_or_copy(source, path, flush=True)

    def link_best(self) -> None:
        """Point `CONTRACT.best.safetensors` to the file of the best model, or remove it if there is none."""
        link = self._folder / f"{self._contracts[0]}{_BEST_SUFFIX}"
        with self._lock:
            source = self.find(self._get_best())
            if source is None:
                link.unlink(missing_ok=True)
            elif not (link.exists() and link.samefile(source)):
                temporary = link.with_suffix(".tmp")
                temporary.unlink(missing_ok=True)
                link_or_copy(source, temporary, flush=True)
                temporary.replace(link)

    def _path_of(self, model: Digest, contract: str) -> Path:
        return self._scored / f"{contract}-{model.hex()}.safetensors"


class PersonalLayers(NamedTuple):
    """A member's personal layers for a merged model. `fit` is false if they were trained with another one."""

    path: Path
    names: tuple[str, ...]
    fit: bool


def find_personal_layers(
    home: Path, contract: Address, model: Digest, *, is_latest: bool, roster: Roster | None = None
) -> PersonalLayers | None:
    """Return the personal layers that complete a merged model at this member, if it has any.

    A model that `is_latest` goes with the layers from which training continues. Any other goes with those that scored it.
    """
    folder = home / PERSONAL_WEIGHTS_FOLDER
    latest = [folder / f"{each}.safetensors" for each in _list_contracts(contract, roster)]
    scored = sorted(folder.glob(f"scored/*-{model.hex()}.safetensors"))
    matching = [*latest, *scored] if is_latest else scored
    for path in (*matching, latest[0].with_suffix(_BEST_SUFFIX), *latest):
        with suppress(FileNotFoundError):  # A running peer may have just replaced it.
            if path.exists():
                if damage := find_tensor_damage(path):
                    raise damaged_file_error(path, damage, _DAMAGE_HINT)
                names = list_personal_layers(path)
                return PersonalLayers(path, names, path in matching) if names else None
    return None


def _list_contracts(contract: Address, roster: Roster | None) -> list[str]:
    """Return the hexadecimal addresses of a swarm and of its predecessors, newest first."""
    contracts = [contract]
    while roster is not None and (source := roster.origin_of(contracts[-1]).source) and source not in contracts:
        contracts.append(source)
    return [each.hex() for each in contracts]


def _restore_first(paths: list[Path], learner: LearnerCapabilities) -> None:
    path = next(filter(Path.exists, paths), None)
    if path is not None and learner.load_personal_weights is not None:
        _load(path, learner)
        _log.info("Restored this member's personal layers from %s", path)


def _require_intact(path: Path) -> None:
    if damage := find_tensor_damage(path):
        problem = f"Cannot restore this member's personal layers from {path}, which is damaged: {damage}."
        raise LearnerFailed(problem, _DAMAGE_HINT)


def _load(path: Path, learner: LearnerCapabilities) -> None:
    assert learner.load_personal_weights is not None
    _require_intact(path)
    try:
        learner.load_personal_weights(path)
    except (MalformedModel, SchemaMismatch) as error:
        raise LearnerFailed(
            f"Cannot restore this member's personal layers from {path}: {error.args[0]}",
            "Build the model as before, or restore the file from a backup. To train them anew, move the file away.",
        ) from None
