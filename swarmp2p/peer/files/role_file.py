"""The file beside a home's record that keeps the members' statements on why they do not train."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import get_args

from swarmp2p.common.home import RECORD_FOLDER
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.audit.record_file import MALFORMED_DATA_ERRORS
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.contributions import Contribution, Invitee, RoleNotice, TrainingRole, list_contributions
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.core.types import Address

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class KnownRoles:
    """The latest notice of each member, by owner. Members repeat their notices, so the file is safe to lose."""

    notices: dict[Address, RoleNotice] = field(default_factory=dict)
    may_have_converged: bool = False
    """The state of this member's `UnchangedTrainingDetector`."""

    @classmethod
    def read(cls, home: Path, contract: Address) -> "KnownRoles":
        try:
            file = read_saved_command_state(_path(home, contract))
            notices = {
                bytes.fromhex(owner): RoleNotice(role, *map(int, numbers))
                for owner, (role, *numbers) in file.get("notices", {}).items()
                if role in get_args(TrainingRole)
            }
        except (SwarmError, OSError, *MALFORMED_DATA_ERRORS) as error:
            _log.info("Ignoring %s: %s", _path(home, contract), error)
            return cls()
        return cls(notices, file.get("may_have_converged") is True)

    def save(self, home: Path, contract: Address) -> None:
        notices = {owner.hex(): notice for owner, notice in self.notices.items()}
        fields = {"notices": notices, "may_have_converged": self.may_have_converged}
        try:
            save_command_state(_path(home, contract), fields, flush=False)
        except (SwarmError, OSError) as error:
            _log.info("Could not save %s: %s", _path(home, contract), error)

    def list_contributions(
        self,
        summary: TrainingSummary | None,
        tally: MergeTally | None,
        manifest: Manifest,
        names: Mapping[Address, str],
        invitees: Sequence[Invitee],
    ) -> tuple[Contribution, ...]:
        """Combine the roles with the counts in `tally`. Without one, the contributions are unknown.

        `summary` numbers the rounds. `invitees` come from the home's tickets and roster. The founders are added to them.
        """
        if tally is None:
            return ()
        return list_contributions(
            tally,
            self.notices,
            names,
            rule=manifest.rule,
            is_paced=bool(manifest.every),
            initial_members=manifest.initial_members,
            invitees=[*invitees, *(Invitee("", founder) for founder in manifest.founders)],
            training_round=None if summary is None else summary.round_in_progress,
        )


def _path(home: Path, contract: Address) -> Path:
    return home / RECORD_FOLDER / f"{contract.hex()}.roles.json"
