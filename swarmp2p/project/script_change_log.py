"""A member's lasting record of the agreed changes of its training script, for the report."""

import threading
from pathlib import Path
from typing import Any

from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.control.terms.program_bundle import TrainingScriptChangeProposal
from swarmp2p.programs.project_dir import TRAINING_SCRIPT_VERSIONS_DIR
from swarmp2p.project.program_versions import ScriptChangeSignatureTally, TrainingScriptStore
from swarmp2p.reporting.model_provenance import TrainingScriptChange


class TrainingScriptChangeLog:
    """The log of agreed training script changes in a home directory. Only the node that holds the home's lock writes to
    it.
    """

    def __init__(self, home: Path) -> None:
        self._programs, self._file = TrainingScriptStore(home), home / TRAINING_SCRIPT_VERSIONS_DIR / "log.json"
        self._lock = threading.Lock()

    def record(
        self, change: TrainingScriptChangeProposal, tally: ScriptChangeSignatureTally, *, is_used: bool = False
    ) -> None:
        """Record a training script change that the members have approved, and who signed it.

        `is_used` means that this member begins to train with the new script in the current round.
        """
        with self._lock:
            log = read_saved_command_state(self._file)
            previous_entry = log.get(ballot_or_invitation_id(change), {})
            if (entry := previous_entry or self._new_entry(change, tally)) is None:
                return
            signers = {*entry["signers"], *(signer.hex() for signer in tally.signatures(change))}
            entry = entry | {"signers": sorted(signers)} | ({"used_round": tally.view.round} if is_used else {})
            if entry != previous_entry:
                save_command_state(self._file, log | {ballot_or_invitation_id(change): entry})

    def _new_entry(
        self, change: TrainingScriptChangeProposal, tally: ScriptChangeSignatureTally
    ) -> dict[str, Any] | None:
        """Build the log entry for a training script change, or return None if the new script's files have not been
        downloaded yet.
        """
        new, old = map(self._programs.get, (change.body.files, self._programs.active_digest(tally.manifest)))
        if new is None:
            return None
        # A member that joined later, or that ran a release without this log, does not know when the change was agreed.
        is_known = self._programs.read_state().running != ballot_or_invitation_id(change)
        return {
            "number": change.body.number,
            "cid": str(new.cid),
            "files": new.differences(old) if old else [],
            "signers": [],
            "agreed_round": tally.view.round if is_known else None,
            "used_round": None,
        }

    def changes(self, domain: bytes) -> list[TrainingScriptChange] | None:
        """Return the recorded training script changes in order, or None if this node has never run the swarm's shared
        training script.

        Args:
            domain: The swarm's EIP-712 domain separator, with which the signers of an unrecorded change are recovered.
        """
        if not self._file.parent.is_dir():
            return None
        log = read_saved_command_state(self._file)
        script_changes = [
            TrainingScriptChange(**entry | {"signers": [*map(bytes.fromhex, entry["signers"])]})
            for entry in log.values()
        ]
        current = self._programs.read_state().active_change
        if current is not None and ballot_or_invitation_id(current) not in log:
            program, signers = self._programs.get(current.body.files), [*filter(None, current.signers(domain))]
            name = str(program.cid) if program else current.body.files.hex()
            script_changes.append(TrainingScriptChange(current.body.number, name, [], signers, None, None))
        return sorted(script_changes, key=lambda entry: entry.number)
