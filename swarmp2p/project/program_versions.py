"""Versions of the members' shared training script, and the signed changes that lead from one version to the next.

This module stores them in the home directory, counts their signatures, and exchanges them between peers.
"""

import itertools
import json
import logging
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR
from swarmp2p.common.identity import keccak256, recover_address
from swarmp2p.common.locks import locked
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.ballot import MAX_PROPOSAL_LIFETIME_SECONDS, votes_needed
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import (
    MAX_SERIALIZED_BUNDLE_BYTES,
    TrainingScriptBundle,
    TrainingScriptChangeProposal,
)
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import ConfigError, ContentUnavailable, MessageRefused, SwarmError
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.network.streams import (
    STREAM_IDLE_TIMEOUT,
)
from swarmp2p.peer.extension import DocumentType, Swarm, content_id
from swarmp2p.programs.program_kinds import kind_of
from swarmp2p.programs.project_dir import TRAINING_SCRIPT_VERSIONS_DIR, ProjectDir

_log = logging.getLogger(__name__)

SCRIPT_STREAM = "script"
"""The name of the stream on which a request with a script's digest returns its files."""
MAX_SCRIPT_VERSION_NUMBER_JUMP = 100
"""The largest amount by which a proposed change's number may exceed the last agreed one.

Without this limit, one member could use up all numbers.
"""


def script_change_sort_key(change: TrainingScriptChangeProposal | None) -> tuple[int, bytes]:
    """Return a key that sorts later changes of the swarm's training script higher. None stands for the script with
    which the swarm was founded.
    """
    return (0, b"") if change is None else (change.body.number, change.body.files)


@dataclass
class StoredScriptChangeState:
    """A member's stored knowledge of proposed and agreed changes of the training script."""

    changes: dict[str, TrainingScriptChangeProposal] = field(default_factory=dict)
    """The known changes by ID."""
    accepted: set[str] = field(default_factory=set)
    """The IDs of the changes that this site has approved."""
    running: str | None = None
    """The ID of the change that this member trains with, or None for the swarm's original script."""
    placed: bool = True
    """Whether the project's `program/` directory already holds the script that this member trains with."""

    @property
    def active_change(self) -> TrainingScriptChangeProposal | None:
        """The agreed training script change whose script this member now runs, or None if it runs the swarm's original
        script.
        """
        return None if self.running is None else self.changes[self.running]

    def add(self, change: TrainingScriptChangeProposal) -> TrainingScriptChangeProposal:
        """Store a proposed training script change, and return it with any signatures on it that were already known."""
        id_ = ballot_or_invitation_id(change)
        self.changes[id_] = self.changes.get(id_, change).with_signatures(change.signatures)
        return self.changes[id_]


@dataclass(frozen=True, slots=True)
class ScriptChangeSignatureTally:
    """A counter of the signatures on training script changes, based on the swarm's current members."""

    manifest: Manifest
    config: Config
    domain: bytes
    view: View
    now: float

    @classmethod
    def of(cls, swarm: Swarm) -> "ScriptChangeSignatureTally":
        """Return the counter for the contract state that a running peer sees now."""
        return cls(swarm.terms, swarm.config, swarm.domain, swarm.view, swarm.now)

    def signatures(self, change: TrainingScriptChangeProposal) -> dict[Address, bytes]:
        """Return one valid signature for each member that has signed the proposed training script `change`, keyed by
        the member's owner account.

        Contract wallets cannot sign a change, because only the chain could verify their signatures.
        """
        if (change.chain_id, change.contract) != (self.manifest.chain_id, self.manifest.contract):
            return {}
        digest, owners = signing_digest(change.body, self.domain, keccak256), {m.owner for m in self.view.members}
        signed = ((recover_address(digest, signature), signature) for signature in reversed(change.signatures))
        return {signer: signature for signer, signature in signed if signer is not None and signer in owners}

    def voters(self) -> set[Address]:
        """Return the account addresses of the members that may currently vote on training script changes. These are the
        owner accounts, not the node keys.
        """
        return {member.owner for member in self.view.members if self.view.voters >> member.index & 1}

    def count_votes(self, change: TrainingScriptChangeProposal) -> int:
        """Return the number of current voters that have signed `change`."""
        return len(self.voters() & self.signatures(change).keys())

    @property
    def required_votes(self) -> int:
        """The number of members' votes needed to adopt a proposed training script change."""
        return votes_needed(self.view, self.config.min_decision_signatures)

    def is_agreed(self, change: TrainingScriptChangeProposal) -> bool:
        """Return whether enough current voters have signed `change`."""
        return self.count_votes(change) >= self.required_votes

    def open_changes(self, state: StoredScriptChangeState) -> list[TrainingScriptChangeProposal]:
        """Return the training script changes that are newer than the script that this member runs.

        The latest change with enough votes comes first, followed by newer proposals in descending order of votes. A
        proposal is kept only until its deadline, and only while it is the latest one that some member has signed. This
        keeps a member from filling the others' disks.
        """
        later = [
            change
            for change in state.changes.values()
            if script_change_sort_key(change) > script_change_sort_key(state.active_change)
        ]
        agreed = max(filter(self.is_agreed, later), key=script_change_sort_key, default=None)
        waiting = [
            change
            for change in later
            if script_change_sort_key(change) > script_change_sort_key(agreed) and self.now <= change.body.deadline
        ]
        max_number = script_change_sort_key(agreed or state.active_change)[0] + MAX_SCRIPT_VERSION_NUMBER_JUMP
        timely = [
            change
            for change in waiting
            if change.body.deadline <= self.now + MAX_PROPOSAL_LIFETIME_SECONDS and change.body.number <= max_number
        ]
        latest_by_signer = {
            signer: change
            for change in sorted(timely, key=script_change_sort_key)
            for signer in self.signatures(change)
        }
        retained = {ballot_or_invitation_id(change): change for change in latest_by_signer.values()}.values()
        return [
            *filter(None, [agreed]),
            *sorted(
                retained, key=lambda change: (self.count_votes(change), script_change_sort_key(change)), reverse=True
            ),
        ]


class TrainingScriptStore:
    """The versions of the swarm's training script that are stored in a peer's state directory, each in its own
    subdirectory.

    CLI commands and a running peer use the store at the same time. Its methods block.
    """

    def __init__(self, home: Path) -> None:
        self._folder = home / TRAINING_SCRIPT_VERSIONS_DIR
        self._state_file = self._folder / "changes.json"

    def path(self, digest: Digest) -> Path:
        """Return the directory for the script version with this digest. It need not exist."""
        return self._folder / digest.hex()

    def get(self, digest: Digest) -> TrainingScriptBundle | None:
        """Return the script version with this digest, or None if it is missing or incomplete."""
        with suppress(ConfigError):
            program = TrainingScriptBundle.read(self.path(digest), digest)
            return program if program.digest == digest else None
        return None

    def keep(self, program: TrainingScriptBundle) -> Path:
        """Store a script version unless it is already there, and return its directory."""
        path = self.path(program.digest)
        with self._locked():
            if self.get(program.digest) is None:
                staging = self._folder / "begun"
                for folder in (staging, path):
                    shutil.rmtree(folder, ignore_errors=True)
                program.write(staging)
                staging.rename(path)
        return path

    def forget_changes(self) -> None:
        """Remove the proposed and agreed changes of a swarm that another one replaces."""
        self._state_file.unlink(missing_ok=True)

    def read_state(self) -> StoredScriptChangeState:
        """Read the stored state of the training script changes."""
        stored = read_saved_command_state(self._state_file)
        changes = [TrainingScriptChangeProposal.from_json(json.dumps(change)) for change in stored.pop("papers", [])]
        return StoredScriptChangeState(
            {ballot_or_invitation_id(change): change for change in changes}, set(stored.pop("accepted", [])), **stored
        )

    @contextmanager
    def edit_state(self) -> Iterator[StoredScriptChangeState]:
        """Lock the store and yield its record of proposed and agreed training script changes. Modifications are saved
        when the block ends without an error.
        """
        with self._locked():
            state = self.read_state()
            before = _serialize_script_change_state(state)
            yield state
            if _serialize_script_change_state(state) != before:
                save_command_state(self._state_file, _serialize_script_change_state(state))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        with locked(self._folder):
            yield

    def active_digest(self, manifest: Manifest) -> Digest:
        """Return the digest of the training script that this member trains with.

        Raises:
            ConfigError: If the swarm's members have no shared training script.
        """
        if manifest.program is None:
            raise ConfigError(
                f"The swarm {manifest.name!r} has no shared training script.",
                "Pass your own learner (the class that trains the model) as MODULE:LEARNER, such as my_module:MyLearner.",
            )
        change = self.read_state().active_change
        return bytes(manifest.program.raw_digest) if change is None else change.body.files

    def load_active(self, folder: ProjectDir, manifest: Manifest) -> TrainingScriptBundle:
        """Return the training script that this member trains with, after checking the project's `program/` directory.

        The directory must hold either that script or one that is proposed as a change.

        Raises:
            ConfigError: If it holds anything else. The message names the differing files if the agreed version is
                stored.
        """
        digest = self.active_digest(manifest)
        if not self.read_state().placed:
            self.install(folder, digest)
        in_project, stored = TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR, digest), self.get(digest)
        if in_project.digest == digest:
            self.keep(in_project)
            return in_project
        if stored is None:
            raise ConfigError(
                f"{TRAINING_SCRIPT_DIR}/ does not match the training script that the members of {manifest.name!r} approved.",
                f"Replace that directory with an exact copy from another member. The expected content hash "
                f"(CID) is {manifest.program}.",
            )
        if any(change.body.files == in_project.digest for change in self.read_state().changes.values()):
            return stored
        alternative = (
            kind_of(stored.files).change_hint
            or "Alternatively, propose your changes to all members with `swarmp2p vote program`."
        )
        raise ConfigError(
            f"{TRAINING_SCRIPT_DIR}/ differs from the training script that the members approved: "
            f"{', '.join(in_project.differences(stored)):.500}.",
            f"Restore the approved script from {os.path.relpath(self.path(digest))}, and keep site-specific "
            f"files in data/. {alternative}",
        )

    def switch_to(self, folder: ProjectDir, manifest: Manifest, change: TrainingScriptChangeProposal) -> None:
        """Switch this member to the training script version that `change` names, and install it in the project
        directory.
        """
        back_up_edited_training_script(
            folder, lambda digest: digest in (self.active_digest(manifest), change.body.files)
        )
        with self.edit_state() as state:
            state.running, state.placed = ballot_or_invitation_id(state.add(change)), False
        self.install(folder, change.body.files)

    def install(self, folder: ProjectDir, digest: Digest) -> None:
        """Replace the contents of the project's `program/` directory with the stored script version `digest`.

        Raises:
            ConfigError: If the stored version is missing or damaged.
        """
        program = self.get(digest)
        if program is None:
            raise ConfigError(
                f"The stored training script in {self.path(digest)} is missing or corrupted.",
                "Copy another member's training script into that directory.",
            )
        for path in (folder / TRAINING_SCRIPT_DIR).glob("[!.]*"):
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
        program.write(folder / TRAINING_SCRIPT_DIR)
        with self.edit_state() as state:
            state.placed = True

    def merge_changes(
        self, tally: ScriptChangeSignatureTally, received: list[TrainingScriptChangeProposal]
    ) -> list[TrainingScriptChangeProposal]:
        """Store the `received` training script changes that members have signed, and delete obsolete changes with their
        files.

        Returns:
            The changes that are newer than this member's current script, as `ScriptChangeSignatureTally.open_changes`
            orders them.
        """
        with self.edit_state() as state:
            for change in received:
                existing = state.changes.get(ballot_or_invitation_id(change), change)
                signatures = tally.signatures(replace(change, signatures=(*existing.signatures, *change.signatures)))
                if signatures:
                    state.changes[ballot_or_invitation_id(change)] = replace(
                        change, signatures=(*sorted(signatures.values()),)
                    )
            open_ = tally.open_changes(state)
            retained = {
                ballot_or_invitation_id(kept_change): kept_change
                for kept_change in (*open_, *filter(None, [state.active_change]))
            }
            needed_digests = {kept_change.body.files for kept_change in retained.values()}
            obsolete_digests = {
                kept_change.body.files
                for kept_change in state.changes.values()
                if kept_change.body.files not in needed_digests
            }
            state.changes, state.accepted = retained, state.accepted & retained.keys()
            for digest in obsolete_digests - {self.active_digest(tally.manifest)}:
                shutil.rmtree(self.path(digest), ignore_errors=True)
        return open_


def back_up_edited_training_script(folder: ProjectDir, is_stored: Callable[[Digest], bool]) -> None:
    """Copy a project's `program/` directory to `program-edited-N` before it is replaced, so that local edits survive.

    No copy is made if `is_stored` reports that the version with this digest is stored elsewhere.
    """
    with suppress(ConfigError):
        if is_stored(TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR).digest):
            return
    if any((folder / TRAINING_SCRIPT_DIR).glob("[!.]*")):
        copies = (folder / f"{TRAINING_SCRIPT_DIR}-edited-{number}" for number in itertools.count(1))
        copy = shutil.copytree(
            folder / TRAINING_SCRIPT_DIR, next(path for path in copies if not path.exists()), symlinks=True
        )
        _log.warning("Backed up the previous contents of %s/ to %s/", TRAINING_SCRIPT_DIR, copy.name)


def _serialize_script_change_state(state: StoredScriptChangeState) -> dict[str, Any]:
    changes = [json.loads(change.to_json()) for change in state.changes.values()]
    return {"papers": changes, "accepted": sorted(state.accepted), "running": state.running, "placed": state.placed}


class ScriptChanges(DocumentType):
    """The proposed and agreed changes of the training script, as a type of documents.

    Unlike votes, changes are sent with all their signatures and are served indefinitely. A member that was offline for
    a month still has to learn which script the others train with. A change counts as held only once its files are, so
    whoever offers a change can provide them.
    """

    name = "script-changes"

    def __init__(self, swarm: Swarm, programs: TrainingScriptStore) -> None:
        self._swarm = swarm
        self._programs = programs
        self._documents: dict[str, bytes] = {}
        self._send_limiter = trio.CapacityLimiter(2)
        self._download_deadlines: dict[Digest, float] = {}
        """The scripts that are being downloaded, each with the time after which another member is asked as well."""
        swarm.serve(SCRIPT_STREAM, self._pack_script, max_bytes=32)
        swarm.documents.register(self)

    def ids(self) -> Collection[str]:
        return self._documents.keys()

    async def read(self, id_: str) -> bytes:
        return self._documents[id_]

    async def refresh(self) -> None:
        tally = ScriptChangeSignatureTally.of(self._swarm)

        def serialize() -> Iterator[bytes]:
            for change in self._programs.read_state().changes.values():
                signatures = (*sorted(tally.signatures(change).values()),)
                if signatures and self._programs.path(change.body.files).exists():
                    yield replace(change, signatures=signatures).to_json().encode()

        self._documents = {content_id(data): data for data in await trio.to_thread.run_sync(list, serialize())}

    async def add(self, data: bytes, sender: Address) -> None:
        try:
            change = TrainingScriptChangeProposal.from_json(data)
        except SwarmError as error:
            raise MessageRefused(str(error)) from None
        tally = ScriptChangeSignatureTally.of(self._swarm)
        kept = await trio.to_thread.run_sync(self._programs.merge_changes, tally, [change])
        if any(each.body == change.body for each in kept):
            await self._fetch(sender, change.body.files)
        await self.refresh()
        if len(tally.signatures(change)) < len(change.signatures):
            raise SwarmError("A signer of the script change is not a member in this peer's view of the chain.")

    async def _pack_script(self, digest: bytes, member: Address) -> bytes:
        async with self._send_limiter:
            program = await trio.to_thread.run_sync(self._programs.get, digest)
            return b"" if program is None else program.to_bytes()

    async def _fetch(self, member: Address, digest: Digest) -> None:
        if self._programs.path(digest).exists():
            return
        if trio.current_time() < self._download_deadlines.get(digest, 0):
            raise ContentUnavailable("The script is being downloaded from another member, which may fail.")
        self._download_deadlines[digest] = trio.current_time() + timeouts.scale_for_latency(STREAM_IDLE_TIMEOUT)
        try:
            packed = await self._swarm.request(member, SCRIPT_STREAM, digest, max_bytes=MAX_SERIALIZED_BUNDLE_BYTES)
            if not packed:
                raise ContentUnavailable("The member that offers a script change does not provide its files.")
            await trio.to_thread.run_sync(lambda: self._programs.keep(TrainingScriptBundle.from_bytes(packed, digest)))
        finally:
            self._download_deadlines.pop(digest, None)
