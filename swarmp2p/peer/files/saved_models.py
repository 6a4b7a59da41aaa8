"""The latest and the best merged model in a home, which `load_weights` reads without a peer or a network.

Each model is a hard link into the content store, named `KIND-SEQUENCE-DIGEST`, so saving one writes no data. Flushing
every round to disk would slow down short rounds. An earlier, flushed model stays for the case of a power cut instead.
The empty file `merge-CONTRACT-ROUND-MERGES-DIGEST` says which merge the latest model is, and `default-KIND` which of
the two is the swarm's `Manifest.default_model`. `rounds-DIGEST-…` has the `ModelRounds` of each model. While the file
`withheld` exists, the models of a grown experiment are not yet fit to replace those of the one that it started from.
"""

import logging
import math
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from swarmp2p.common.damaged_files import DamagedFile
from swarmp2p.common.experiment_names import experiment_folder, find_experiment_files, list_earlier_model_sources
from swarmp2p.common.file_names import DEVICE_DATABASE_FILE, DEVICE_MODEL_FILE, DEVICE_START_FILE, MANIFEST_FILE
from swarmp2p.common.files import expand_user, fsync_directory, fsync_file, link_or_copy
from swarmp2p.common.home import SAVED_MODELS_FOLDER
from swarmp2p.common.state_files import read_replaceable_state, read_saved_command_state, save_command_state
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.manifest import ModelKind as ModelKind
from swarmp2p.core.errors import ConfigError, ContentCorrupt, ContentUnavailable, SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema, schema_with_given_tensor_order
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.unixfs import Hashed, cid, hash_file
from swarmp2p.ml.extra_state import move_state_to_header
from swarmp2p.ml.merge.method_tensors import without_method_tensors
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, rule_from_id
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import FRAMEWORK_METADATA_KEY, ArrayFramework, read_schema, read_weights
from swarmp2p.ml.merge.weights_description import with_saved_description
from swarmp2p.ml.personal_layers import require_complete_model, with_personal_names
from swarmp2p.ml.tied_tensors import copy_with_aliases, is_loadable_as_stored, with_aliases
from swarmp2p.peer.files.model_comparison import explain_worse_model
from swarmp2p.peer.files.personal_weights import UNSCORED_MODEL_WARNING, PersonalLayers, find_personal_layers
from swarmp2p.peer.files.release_files import (
    NEWEST_RELEASE,
    find_stored_release,
    is_release_name,
    release_path,
    unknown_model_error,
)

if TYPE_CHECKING:
    from swarmp2p.peer.events import MergedModel

_log = logging.getLogger(__name__)

MODEL_KINDS: tuple[ModelKind, ...] = ("latest", "best")
FLUSH_INTERVAL = 30.0
"""The shortest time in seconds between two flushes of a kind of model."""
_SWARM_FILE = "swarm.json"
_WITHHELD_FILE = "withheld"
_warned: set[tuple[Path, str]] = set()
"""The homes and subjects of the warnings of `load_weights`. An app may load a model again after every round."""


def parse_model_kind(which: str | None, default: ModelKind = "best") -> ModelKind:
    """Validate the argument `which`, for which "head" means "latest", and None means the swarm's `default`."""
    if which is None:
        return default
    if which not in (*MODEL_KINDS, "head"):
        raise ConfigError(
            f'Invalid value for `which`: "{which}".', 'Pass "best" for the best model or "latest" for the latest one.'
        )
    return "best" if which == "best" else "latest"


def names_release(which: object) -> bool:
    """Validate an argument `which` that may name a release, and return whether it does."""
    if which is None or which in (*MODEL_KINDS, "head"):
        return False
    if which != NEWEST_RELEASE and not is_release_name(which):
        raise unknown_model_error(which)
    return True


def require_array_framework(framework: object) -> None:
    """Validate the argument `framework`."""
    if framework not in (None, "numpy", "torch"):
        raise ConfigError(f"Invalid value for `framework`: {framework!r:.60}.", 'Pass "numpy" or "torch".')


def exported_schema(model: Path, rule: Rule) -> ModelFileSchema:
    """Return a model's schema without the state of its merge rule and of `auto`, and with any extra state in its header."""
    return move_state_to_header(model, without_method_tensors(rule.weights_schema(read_schema(model))))


def read_model(
    path: Path, rule: Rule, framework: ArrayFramework | None, personal: PersonalLayers | None = None
) -> dict[str, Any]:
    """Read a swarm's model and any `personal` layers into memory, without the merge rule's state.

    Tied tensors appear under all their names.
    """
    schema = read_schema(path)
    if framework is None:
        framework = "torch" if schema.metadata.get(FRAMEWORK_METADATA_KEY) == "pt" and find_spec("torch") else "numpy"
    exported = exported_schema(path, rule)
    mapped: dict[str, Any] = read_weights(path, framework, exported.by_name())
    own = [] if personal is None else [name for name in personal.names if name not in mapped]
    if personal is not None:
        mapped |= read_weights(personal.path, framework, own)
    # A mapped array would hold on to its file and a descriptor for as long as the caller keeps it.
    copies = {name: array.clone() if framework == "torch" else array.copy() for name, array in mapped.items()}
    return with_saved_description(with_aliases(copies, schema), with_personal_names(exported.metadata, own))


def write_exported_model(
    source: Path, destination: Path, rule: Rule, write_unchanged: Callable[[], None], personal: Sequence[str] = ()
) -> None:
    """Write a swarm's model atomically, without the merge rule's state, and with tied tensors under all their names.

    The header lists the names of the `personal` layers, which the file lacks. If all that changes nothing,
    `write_unchanged` is called to put the file at `destination`, so that it keeps its CID.
    """
    schema = read_schema(source)
    weights = exported_schema(source, rule)
    metadata = with_personal_names(weights.metadata, [name for name in personal if name not in weights.by_name()])
    if metadata != weights.metadata:
        tensors = [(each.name, each.dtype, each.shape) for each in weights.tensors]
        weights = schema_with_given_tensor_order(tensors, metadata)
    if weights.head == schema.head and is_loadable_as_stored(schema):
        write_unchanged()
    else:
        copy_with_aliases(source, destination, weights)


class SavedSwarm(NamedTuple):
    """The swarm of a home's saved models, with the ID of its merge rule."""

    contract: Address
    rule: str


def read_saved_swarm(home: Path) -> SavedSwarm | None:
    """Return the swarm of a home's saved models, or None if no peer has saved any."""
    folder = home / SAVED_MODELS_FOLDER
    try:
        state = read_saved_command_state(folder / _SWARM_FILE) if folder.is_dir() else {}
    except DamagedFile as error:
        raise DamagedFile(error.args[0], "Start the peer, which writes it again.") from None
    return SavedSwarm(bytes.fromhex(state["contract"].removeprefix("0x")), state["rule"]) if state else None


class Merge(NamedTuple):
    """A merged model, with the round that produced it and the number of the swarm's merges while it was the latest."""

    round: int
    merges: int
    digest: Digest


NO_MERGE = Merge(0, 0, b"")


def read_latest_merge(home: Path, contract: Address) -> Merge:
    """Return the merge whose model a home has saved last for a swarm, or `NO_MERGE` if it does not say."""
    for path in (home / SAVED_MODELS_FOLDER).glob(f"merge-{contract.hex()}-*"):
        with suppress(ValueError):
            round_, merges, digest = path.name.split("-")[2:]
            return Merge(int(round_), int(merges), bytes.fromhex(digest))
    return NO_MERGE


class ModelRounds(NamedTuple):
    """The round that merged a model: as its contract counts, as in `Round.number`, and as people count. 0 is unknown."""

    contract_round: int = 0
    round: int = 0
    training_round: int = 0


class HeldModel(NamedTuple):
    """A verified file of one of the current swarm's models. A running peer may delete it at any time."""

    path: Path
    digest: Digest
    rounds: ModelRounds


def read_model_rounds(home: Path, digest: Digest) -> ModelRounds:
    """Return the rounds of a saved model. One that an earlier release has saved gets them at the peer's next start."""
    for path in (home / SAVED_MODELS_FOLDER).glob(f"rounds-{digest.hex()}-*"):
        with suppress(ValueError, TypeError):
            return ModelRounds(*map(int, path.name.split("-")[2:]))
    return ModelRounds()


def list_saved_models(home: Path, kind: ModelKind) -> list[tuple[Digest, Path]]:
    """Return the digest and the unverified file of each saved model of a kind, newest first."""
    paths = _list_newest_first(home / SAVED_MODELS_FOLDER, kind)
    return [(bytes.fromhex(path.name.rpartition("-")[2]), path) for path in paths]


def _list_newest_first(folder: Path, kind: ModelKind) -> list[Path]:
    try:
        names = os.listdir(folder)
    except (FileNotFoundError, NotADirectoryError):  # A handover may move the directory at any time.
        return []
    return sorted(
        (folder / name for name in names if re.fullmatch(rf"{kind}-\d{{12}}-[0-9a-f]{{64}}", name)), reverse=True
    )


class ServedModels(NamedTuple):
    """The unverified files of one kind of model, newest first, with their experiment's directory and swarm."""

    folder: Path
    swarm: SavedSwarm
    paths: list[Path]


def find_served_models(
    home: Path, kind: ModelKind, experiment: str | None = None, *, skips_withheld: bool = False
) -> ServedModels | None:
    """Return an experiment's saved models, or until it has any, those of the experiment that it continues.

    A handover moves the old models away before the successor has new ones. It first names their destination, so a reader
    finds them at every instant, and after a crash. With `skips_withheld`, withheld models are the last resort.
    """

    def list_folders() -> Iterator[Path]:
        yield (folder := find_experiment_files(home, experiment))
        if folder == home:
            yield from (experiment_folder(home, name) for name in list_earlier_model_sources(home))
            yield home  # A failed founding moves them back.

    withheld = None
    for folder in list_folders():
        paths = _list_newest_first(folder / SAVED_MODELS_FOLDER, kind)
        if paths and (swarm := read_saved_swarm(folder)) is not None:
            if not (skips_withheld and (folder / SAVED_MODELS_FOLDER / _WITHHELD_FILE).exists()):
                return ServedModels(folder, swarm, paths)
            withheld = withheld or ServedModels(folder, swarm, paths)
    return withheld


def differs_from_best(exported: Path, home: Path) -> bool:
    """Return whether an exported model differs from the best one that a home has saved."""
    found = find_served_models(home, "best")
    if found is None or not found.paths:
        return False
    best = read_model(found.paths[0], rule_from_id(found.swarm.rule), "numpy")
    weights = read_model(exported, rule_from_id(DEFAULT_RULE_ID), "numpy")
    return any(name not in best or tensor.tobytes() != best[name].tobytes() for name, tensor in weights.items())


def read_default_model(home: Path, experiment: str | None = None) -> ModelKind:
    """Return the `Manifest.default_model` of the swarm whose models a home serves."""
    found = find_served_models(home, "latest", experiment, skips_withheld=True)
    if found is None:
        return "best"
    for kind in MODEL_KINDS:
        if (found.folder / SAVED_MODELS_FOLDER / f"default-{kind}").exists():
            return kind
    from swarmp2p.control.terms.manifest_file import load_manifest  # This import is slow, and rarely needed.

    with suppress(SwarmError, OSError):
        return load_manifest(found.folder / MANIFEST_FILE).default_model
    return "best"


def explain_worse_saved_model(home: Path, used: Digest) -> str:
    """Return a warning if `used` is the home's best or latest model, and clearly worse here than the other, or else ""."""
    latest, best = (list_saved_models(home, kind) for kind in MODEL_KINDS)
    return explain_worse_model(home, latest[0][0], best[0][0], used) if latest and best else ""


def _warn_once(home: Path, subject: str, warning: str) -> None:
    if warning and (home, subject) not in _warned:
        _warned.add((home, subject))
        _log.warning("%s", warning)


def _find_own_layers(home: Path, served: ServedModels, kind: ModelKind, model: Digest) -> PersonalLayers | None:
    is_latest = kind == "latest" or model == read_latest_merge(served.folder, served.swarm.contract).digest
    personal = find_personal_layers(home, served.swarm.contract, model, is_latest=is_latest)
    if personal is not None and not personal.fit:
        _warn_once(served.folder, "personal layers", UNSCORED_MODEL_WARNING)
    return personal


@simplify_user_facing_errors()
def load_weights(
    home: str | Path,
    which: str | None = None,
    *,
    framework: ArrayFramework | None = None,
    experiment: str | None = None,
    shared_only: bool = False,
) -> dict[str, Any]:
    """Read a merged model from a member's home directory, without a network. A peer may be running there.

    The model includes the member's personal layers, if it has any. It does not include a frozen base.
    `load_merged_model` also returns the model's CID and round.

    Args:
        home: The home directory of a member or a light device, or the `.safetensors` file of an exported model.
        which: The "latest" model that the member has received, the "best" one by the members' reports, the newest
            "release", or a release's name. By default, it is the best one, or the latest in a swarm without an end
            (docs/concepts/best-model.md).
        framework: "numpy" or "torch". By default, a PyTorch model gives CPU tensors if PyTorch is installed, and any
            other model gives NumPy arrays.
        experiment: The name of an earlier experiment in place of the home's current one. A first one without a name
            is "default".
        shared_only: Whether to read only the tensors that the members share, without any personal layers.

    Returns:
        The weights by name, which the caller may keep and change. They carry the model's description, so a learner's
        `set_weights` refuses them if its columns, classes, vocabulary or adapter settings differ.

    Raises:
        ContentUnavailable: If the member has not received a merged model yet.
        ContentCorrupt: If the stored model is damaged, and no earlier one is left.
        SchemaMismatch: If an exported file lacks personal layers, and `shared_only` is false.
        ConfigError: If an argument is invalid, or the home knows no release of that name.

    Example:
        ```python
        model.load_state_dict(swarmp2p.load_weights("state"))
        ```
    """
    is_release = names_release(which)
    require_array_framework(framework)
    home = expand_user(home)
    if home.suffix == ".safetensors" and home.is_file():
        if is_release:
            raise ConfigError(f"{home} is one model, so `which` cannot name a release.", "Pass the home directory.")
        if not shared_only:
            require_complete_model(
                home, "Pass this site's home directory, which has them, or shared_only=True for the shared part."
            )
        return read_model(home, rule_from_id(DEFAULT_RULE_ID), framework)
    if home.suffix == ".safetensors" and not home.exists():
        raise ContentUnavailable(f"The model file {home} does not exist.", "Check the path.")
    if (downloaded := _find_downloaded_model(home)) is not None:
        if which is not None or experiment is not None:
            raise ConfigError(
                f"{home} belongs to a light device or a reader, which has only the model that it downloaded last.",
                "Omit `which` and `experiment`, or download another model with check_in().",
            )
        return read_model(downloaded, rule_from_id(DEFAULT_RULE_ID), framework)
    return _load_from_home(home, which, framework, experiment, shared_only=shared_only).weights


def _find_downloaded_model(home: Path) -> Path | None:
    """Return the newest model in the home of a light device or a reader, or None for any other home."""
    if not os.path.exists(home / DEVICE_DATABASE_FILE) or os.path.exists(home / SAVED_MODELS_FOLDER):
        return None
    paths = filter(Path.exists, (home / DEVICE_MODEL_FILE, home / DEVICE_START_FILE))
    return max(paths, key=os.path.getmtime, default=None)


@simplify_user_facing_errors()
def load_merged_model(
    home: str | Path,
    which: str | None = None,
    *,
    framework: ArrayFramework | None = None,
    experiment: str | None = None,
    shared_only: bool = False,
) -> "MergedModel":
    """Read a model from a home as `load_weights` does, together with its CID, its round and the name of its release.

    Args:
        home: The member's home directory.
        which: "latest", "best", "release" for the newest release, or a release's name.
        framework: "numpy" or "torch".
        experiment: The name of an earlier experiment. A release is found without it.
        shared_only: Whether to leave out the member's personal layers.

    Returns:
        The model, as `SwarmPeer.models` yields it.

    Raises:
        ContentUnavailable: If the member has not received such a model yet.
        ContentCorrupt: If the stored model is damaged, and no earlier one can stand in.
        ConfigError: If an argument is invalid, or the home knows no release of that name.

    Example:
        ```python
        served = swarmp2p.load_merged_model("state", "release")
        print(served.release, served.cid, served.training_round)
        ```
    """
    from swarmp2p.peer.events import MergedModel  # This imports trio, which `load_weights` does without.

    require_array_framework(framework)
    home = expand_user(home)
    if home.is_file():
        raise ConfigError(f"{home} is a file, which has no round.", "Pass a home directory, or use load_weights().")
    if _find_downloaded_model(home) is not None:
        raise ConfigError(
            f"{home} belongs to a light device or a reader, which stores no model's CID or round.",
            "Use load_weights(), or the result of check_in().",
        )
    weights, hashed, rounds, release = _load_from_home(home, which, framework, experiment, shared_only=shared_only)
    return MergedModel(cid(hashed.digest, hashed.size), rounds.round, weights, rounds.training_round or None, release)


class _LoadedModel(NamedTuple):
    weights: dict[str, Any]
    hashed: Hashed
    rounds: ModelRounds
    release: str | None = None


def _load_from_home(
    home: Path, which: str | None, framework: ArrayFramework | None, experiment: str | None, *, shared_only: bool
) -> _LoadedModel:
    if which is not None and names_release(which):
        release = find_stored_release(home, which)
        path = release_path(home, release.digest)
        if (hashed := hash_file(path)).digest.hex() != release.digest:
            raise ContentCorrupt(
                f"The release {release.name} in {path} is damaged.", "Start the peer, which fetches it again."
            )
        swarm = SavedSwarm(bytes.fromhex(release.contract), release.rule)
        served = ServedModels(home, swarm, [path])
        personal = None if shared_only else _find_own_layers(home, served, "best", hashed.digest)
        weights = read_model(path, rule_from_id(release.rule), framework, personal)
        rounds = ModelRounds(release.contract_round, release.round, release.training_round)
        return _LoadedModel(weights, hashed, rounds, release.name)

    kind = read_default_model(home, experiment) if which is None else parse_model_kind(which)
    skips_withheld = which in (None, "best")
    tried = None
    while (found := find_served_models(home, kind, experiment, skips_withheld=skips_withheld)) and found != tried:
        tried = found
        for path in found.paths:
            personal = None
            try:
                hashed = hash_file(path)
                if path.name.endswith((digest := hashed.digest).hex()):
                    rounds = read_model_rounds(found.folder, digest)
                    if which is None:
                        _warn_once(found.folder, "worse model", explain_worse_saved_model(found.folder, digest))
                    personal = None if shared_only else _find_own_layers(home, found, kind, digest)
                    weights = read_model(path, rule_from_id(found.swarm.rule), framework, personal)
                    return _LoadedModel(weights, hashed, rounds)
            except (OSError, RuntimeError, SwarmError):  # PyTorch reports a missing file as a RuntimeError.
                if path.exists() and (personal is None or personal.path.exists()):
                    raise
                break  # A running peer has replaced it.
            _log.warning("Skipping the damaged model %s", path)
    if found is not None:
        folder = found.folder / SAVED_MODELS_FOLDER
        raise ContentCorrupt(f"The {kind} model in {folder} is damaged.", "Start the peer, which fetches it again.")
    if kind == "best" and find_served_models(home, "latest", experiment) is not None:
        raise ContentUnavailable(
            f"The swarm's best model is not among the merged models in {find_experiment_files(home, experiment)}.",
            'Run the peer while another member is running, or pass "latest" for the latest model.',
        )
    raise ContentUnavailable(
        f"There is no merged model in {find_experiment_files(home, experiment)}.",
        "Check the path, or run a peer with this home directory until it has received one.",
    )


class SavedModels:
    """The writer of a home's saved models. Its methods block. It drops those of any other swarm than `contract`."""

    def __init__(self, home: Path, contract: bytes, rule: Rule, *, keeps_fallback: bool) -> None:
        self._folder = home / SAVED_MODELS_FOLDER
        self._contract = contract
        self._keeps_fallback = keeps_fallback
        self._flushed: dict[ModelKind, tuple[Path | None, float]] = {}
        swarm = {"contract": f"0x{contract.hex()}", "rule": rule.id}
        if read_replaceable_state(self._folder / _SWARM_FILE) == swarm:
            return
        for kind in MODEL_KINDS:
            self.remove(kind)
        save_command_state(self._folder / _SWARM_FILE, swarm)

    def save(self, kind: ModelKind, digest: Digest, source: Path, rounds: ModelRounds | None = None) -> None:
        """Make the stored file `source` the model of this kind."""
        if rounds is not None:
            self._note_rounds(digest, rounds)
        older = _list_newest_first(self._folder, kind)
        sequence = int(older[0].name.split("-")[1]) + 1 if older else 0
        path = self._folder / f"{kind}-{sequence:012}-{digest.hex()}"
        link_or_copy(source, path, flush=True)
        fallback, flushed_at = self._flushed.get(kind, (None, -math.inf))
        if self._keeps_fallback and time.monotonic() >= flushed_at + FLUSH_INTERVAL:
            fsync_file(path)
            fsync_directory(self._folder)
            self._flushed[kind] = path, time.monotonic()
            fallback = None
        for outdated in older:
            if outdated != fallback:
                outdated.unlink(missing_ok=True)
        self._forget_rounds()

    def _note_rounds(self, digest: Digest, rounds: ModelRounds) -> None:
        path = self._folder / "-".join(["rounds", digest.hex(), *map(str, rounds)])
        for earlier in [*self._folder.glob(f"rounds-{digest.hex()}-*")]:
            earlier.replace(path)
        path.touch()

    def _forget_rounds(self) -> None:
        """Delete the rounds of the models that are no longer saved. A reader needs them only before it opens the model."""
        names = os.listdir(self._folder) if self._folder.is_dir() else []
        saved = {name.rpartition("-")[2] for name in names if name.startswith(MODEL_KINDS)}
        for name in names:
            if name.startswith("rounds-") and name.split("-")[1] not in saved:
                (self._folder / name).unlink(missing_ok=True)

    def note_withheld(self, *, is_withheld: bool) -> None:
        if is_withheld:
            (self._folder / _WITHHELD_FILE).touch()
        else:
            (self._folder / _WITHHELD_FILE).unlink(missing_ok=True)

    def note_merge(self, merge: Merge) -> None:
        """Say which merge the latest model is. An empty file is renamed for that, so again no data is written."""
        path = self._folder / f"merge-{self._contract.hex()}-{merge.round}-{merge.merges}-{merge.digest.hex()}"
        for earlier in [*self._folder.glob("merge-*")]:
            earlier.replace(path)
        path.touch()

    def note_default(self, default: ModelKind) -> None:
        """Say which model is the swarm's `Manifest.default_model`."""
        (self._folder / f"default-{default}").touch()
        for kind in {*MODEL_KINDS} - {default}:
            (self._folder / f"default-{kind}").unlink(missing_ok=True)

    def remove(self, kind: ModelKind) -> None:
        """Delete all models of this kind."""
        self._flushed.pop(kind, None)
        for path in _list_newest_first(self._folder, kind):
            path.unlink(missing_ok=True)
        self._forget_rounds()
