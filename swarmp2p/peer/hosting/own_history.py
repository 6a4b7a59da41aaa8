"""How far a member has followed its swarm, and the upload of the evidence to a founder that knows less."""

import base64
import io
import json
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path
from typing import IO

import trio

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.home import CONTENT_STORE_FOLDER
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.audit.record_file import iter_record_lines, scan_record_file
from swarmp2p.control.audit.record_writer import TAIL_BYTES
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.history import decode_event_arguments, event_name_of
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.devchain.embedded import DEFAULT_CHAIN_ID
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.peer.files.saved_models import NO_MERGE, Merge, list_saved_models, read_latest_merge
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.ticket_messages import (
    HISTORY_ROUTE,
    RECORD_UPLOAD,
    ROSTER_UPLOAD,
    UPLOAD_CHUNK_BYTES,
    UPLOAD_ROUTE,
    HistoryRequest,
    HistoryResponse,
    parse_ticket_message,
)


def is_on_embedded_chain(manifest: Manifest) -> bool:
    """That chain has one copy and never reorganizes, so it loses a merge only by being restored."""
    return manifest.chain_id == DEFAULT_CHAIN_ID


async def lacks_merge(contract: Control, merge: Merge) -> bool:
    return merge.round > 0 and (await contract.result(merge.round)).merged != merge.digest


class OwnHistory:
    """The end of a swarm's history in a home. Creating it blocks.

    The record lags behind the saved model by some seconds. One that begins at a checkpoint proves nothing to
    the founder, and is not offered.

    Attributes:
        newest: The last merge that either of them shows.
    """

    def __init__(self, home: Path, manifest: Manifest) -> None:
        self._home = home
        self._manifest = manifest
        self._saved = read_latest_merge(home, manifest.contract)
        self._recorded = NO_MERGE
        self._recorded_head: Digest | None = None
        self._has_late_verdict = False
        self._is_whole = False
        with suppress(SwarmError, OSError):
            self._read_end_of_record()
        self.newest = max(self._saved, self._recorded._replace(merges=self._saved.merges))

    def _read_end_of_record(self) -> None:
        path = record_path(self._home, self._manifest)
        with closing(iter_record_lines(path, self._manifest)) as lines:
            self._is_whole = all(entry is None or entry.checkpoint is None for _, entry in islice(lines, 1))
        for tail_bytes in (TAIL_BYTES, 16 * TAIL_BYTES):
            file = scan_record_file(path, self._manifest, lambda entry: entry.logs, tail_bytes)
            for log in reversed([log for logs in file.entries for log in logs]):
                name = event_name_of(log)
                self._has_late_verdict |= name in ("Expelled", "Acquitted")
                if name not in ("Opened", "Stopped", "Merged"):
                    continue
                event = decode_event_arguments(load_compiled_contract(), name, log)
                if name == "Merged":
                    self._recorded = Merge(event["round"], 0, event["merged"])
                    return
                self._recorded_head = self._recorded_head or event["head"]

    async def send(self, founder: TicketClient, roster: Roster) -> HistoryResponse:
        """Upload the files that the founder asks for, and return its last answer."""
        paths = {digest.hex(): path for digest, path in list_saved_models(self._home, "latest")}
        recorded = []
        if (head := self._recorded_head) is not None and self._is_whole:
            recorded = [(self._recorded.digest or self._manifest.genesis).hex(), head.hex()]
            paths.setdefault(head.hex(), StoreDirectoryReader(self._home / CONTENT_STORE_FOLDER).object_path(head))
            paths[RECORD_UPLOAD] = record_path(self._home, self._manifest)
        entries = json.dumps([entry.to_json() for entry in roster.entries.values()])
        files: dict[str, IO[bytes]] = {ROSTER_UPLOAD: io.BytesIO(entries.encode())}
        with ExitStack() as stack:
            for name, path in paths.items():  # A running peer may delete a model before its turn.
                with suppress(FileNotFoundError):
                    files[name] = stack.enter_context(path.open("rb"))
            request = HistoryRequest(
                terms=render(replace(self._manifest, rpc=(), bootstrap=(), settings=PeerSettings())),
                experiment=current_experiment(self._home),
                roster_digest=roster.digest,
                recorded=recorded,
                models=[name for name in files if name not in (ROSTER_UPLOAD, RECORD_UPLOAD)],
                round=self._saved.round,
                model=self._saved.digest.hex(),
                merges=self._saved.merges,
                has_late_verdict=self._has_late_verdict,
            )
            while True:
                response = parse_ticket_message(HistoryResponse, await founder.ask(HISTORY_ROUTE, **asdict(request)))
                if (file := files.pop(response.file, None)) is None:
                    return response
                while piece := await trio.to_thread.run_sync(file.read, UPLOAD_CHUNK_BYTES):
                    await founder.ask(UPLOAD_ROUTE, at=file.tell() - len(piece), data=base64.b64encode(piece).decode())
