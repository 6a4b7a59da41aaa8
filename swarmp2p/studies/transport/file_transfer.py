"""The transfer of a study's files between its sites: the script, models, records and signed evaluation tables."""

import os
import shutil
from collections import defaultdict
from pathlib import Path
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.errors import ContentUnavailable, MessageRefused, PeerUnreachable, QuotaExceeded
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS
from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore, ResultsTable
from swarmp2p.studies.documents import SiteId, Study
from swarmp2p.studies.gate import objection_to_sending
from swarmp2p.studies.results.attempt_manifest import deployed_manifest
from swarmp2p.studies.results.run_folder import RunFolder
from swarmp2p.studies.state import Attempt, StudyState, find_attempt
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.channel import Channel
from swarmp2p.studies.transport.network import SiteNetwork

TRANSFER_STALL_TIMEOUT = 60.0
"""Seconds within which each block of a file must be transferred."""
MIN_RECORD_LIMIT, RECORD_BYTES_PER_UPDATE, MAX_RECORD_BYTES = 1 << 24, 1 << 16, 1 << 30
_BLOCK_BYTES = 1 << 18


def max_record_size(attempt: Attempt) -> int:
    """Return the largest record that is downloaded for an attempt, which allows for many aborted rounds."""
    updates = attempt.terms.max_rounds * len(attempt.start.sites)
    return min(MIN_RECORD_LIMIT + updates * RECORD_BYTES_PER_UPDATE, MAX_RECORD_BYTES)


class FileTransfer:
    """A server and client for files. The receiver must verify each file against a signed digest or signature."""

    def __init__(self, store: DocumentStore, network: SiteNetwork) -> None:
        self._store, self._network = store, network
        self._turns: defaultdict[tuple[SiteId, str], trio.Lock] = defaultdict(trio.Lock)
        """A lock for each site and kind of file, so that a site cannot keep many unverified downloads on the disk."""
        network.handlers["file"] = self._serve

    async def fetch(self, site: SiteId, destination: Path, max_bytes: int, **request: Any) -> None:
        """Download a file. `request` has the `study`, the kind of `file`, and the `attempt` and `name` where needed.

        Raises:
            ContentUnavailable: If the site is unreachable or does not have the file, or if the file is too large.
            QuotaExceeded: If the disk is full.
        """
        async with self._turns[site, request["file"]]:
            await self._download(site, destination, max_bytes, request)

    async def _download(self, site: SiteId, destination: Path, max_bytes: int, request: dict[str, Any]) -> None:
        try:
            channel, reply = await self._network.request(site, type="file", **request)
            async with channel:
                size = reply.get("size")
                if not isinstance(size, int) or not 0 <= size <= max_bytes:
                    raise MessageRefused(f"the file is larger than the expected {max_bytes:,} bytes")
                destination.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
                if size > shutil.disk_usage(destination.parent).free:
                    raise QuotaExceeded(
                        f"There is not enough disk space for {size:,} bytes in {destination.parent}.",
                        "Free up disk space.",
                    )
                with open_atomic_write(
                    destination, temporary=destination.with_name(f".{destination.name}.part")
                ) as file:
                    for offset in range(0, size, _BLOCK_BYTES):
                        with trio.fail_after(timeouts.adapt(TRANSFER_STALL_TIMEOUT)):
                            file.write(await channel.receive_exactly(min(_BLOCK_BYTES, size - offset)))
        except (*CONNECTION_ERRORS, PeerUnreachable, MessageRefused) as error:
            if getattr(error, "filename", None):  # This site's own disk has failed, and not the connection.
                raise
            name = self._store.names()[site]
            raise ContentUnavailable(f"Could not download the {request['file']} from {name}: {error}") from None

    async def _serve(self, channel: Channel, request: dict[str, Any]) -> None:
        study = self._store.get(Study, str(request.get("study")))

        def may_send() -> bool:
            if study is None or channel.remote not in study.body.sites:
                return False
            is_script = request.get("file") == "script"  # The proposer wrote it, so it reveals nothing of this site.
            return is_script or not objection_to_sending(StudyState(self._store, study), [channel.remote])

        path = await trio.to_thread.run_sync(self._find, study.id, request) if study and may_send() else None
        if path is None or not path.is_file():  # A site outside the study cannot tell that the study exists.
            raise MessageRefused("The site does not have the file.")
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            await channel.send(size=size)
            for offset in range(0, size, _BLOCK_BYTES):
                if not may_send():
                    return
                with trio.fail_after(timeouts.adapt(TRANSFER_STALL_TIMEOUT)):
                    await channel.stream.send_all(file.read(min(_BLOCK_BYTES, size - offset)))

    def _find(self, study: str, request: dict[str, Any]) -> Path | None:
        if request.get("file") == "script":
            return self._store.site.program_file(study)
        attempt = find_attempt(self._store, str(request.get("attempt")))
        if attempt is None or attempt.start.study != study or not (folder := RunFolder(attempt)).exists:
            return None
        if request.get("file") == "first model":
            return folder.find_model(bytes.fromhex(attempt.start.model))
        if attempt.deployment is None:
            return None
        match request.get("file"):
            case "record":
                return folder.record_file
            case "best model":
                record = folder.record()
                return None if record is None else folder.find_model(record.best)
            case "evaluation table":
                statements = EvaluationStatementStore(folder.home, deployed_manifest(attempt))
                for statement in statements.statements():
                    if isinstance(statement.says, ResultsTable) and f"0x{statement.member.hex()}" == request.get(
                        "name"
                    ):
                        return statements.path(statement.cid)
        return None
