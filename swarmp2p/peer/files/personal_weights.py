"""The files in which a home keeps the tensors that its member trains, but does not share.

`personal/CONTRACT.safetensors` belongs to one swarm. Its successors start from it, but a new experiment does not, since
its personal layers would have seen data that the experiment may hold out.
"""

import logging
from pathlib import Path

from swarmp2p.common.files import fsync_directory
from swarmp2p.common.home import PERSONAL_WEIGHTS_FOLDER
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.errors import LearnerFailed, MalformedModel, SchemaMismatch
from swarmp2p.core.types import Address
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

_log = logging.getLogger(__name__)


class PersonalWeightsFile:
    """The personal weights of one member in one swarm. All methods block."""

    def __init__(self, home: Path, contract: Address, roster: Roster | None = None) -> None:
        self._folder = home / PERSONAL_WEIGHTS_FOLDER
        contracts = [contract]
        while roster is not None and (source := roster.origin_of(contracts[-1]).source) and source not in contracts:
            contracts.append(source)
        self._paths = [self._folder / f"{each.hex()}.safetensors" for each in contracts]
        """The files of this swarm and of its predecessors, newest first."""
        self._staged = home / f"{PERSONAL_WEIGHTS_FOLDER}.tmp"
        self._is_staged = False

    def restore(self, learner: LearnerCapabilities) -> None:
        """Load the saved tensors into a learner, if there are any. Call this in the learner's thread.

        Raises:
            LearnerFailed: If the file is damaged or does not fit the learner. It is left as it is.
        """
        path = next(filter(Path.exists, self._paths), None)
        if path is None or learner.load_personal_weights is None:
            return
        try:
            read_schema(path)
            learner.load_personal_weights(path)
        except (MalformedModel, SchemaMismatch) as error:
            raise LearnerFailed(
                f"Cannot restore this member's personal layers from {path}: {error.args[0]}",
                "Build the model as before, or restore the file from a backup. To train them anew, move the file away.",
            ) from None
        _log.info("Restored this member's personal layers from %s", path)

    def stage(self, learner: LearnerCapabilities) -> None:
        """Write the tensors that go with the update that is being created. Call this in the learner's thread."""
        self._is_staged = False
        if learner.save_personal_weights is not None:
            self._is_staged = learner.save_personal_weights(self._staged)

    def commit(self) -> None:
        """Replace the saved tensors by the staged ones. Until then, a restart repeats the interval from the older ones."""
        if self._is_staged:
            self._is_staged = False
            self._folder.mkdir(exist_ok=True, mode=0o700)
            self._staged.replace(self._paths[0])
            fsync_directory(self._folder)
