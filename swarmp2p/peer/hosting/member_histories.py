"""A founder's collection of what its members know beyond its own home, as they do after a restore.

Members upload their files, because the founder may be unable to connect to them. Nothing counts until it is verified.
They keep everything until they follow an order, so a founder that is killed just collects again.
"""

import base64
import logging
import math
import shutil
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import trio

from swarmp2p.common.experiment_names import DEFAULT_EXPERIMENT, current_experiment
from swarmp2p.common.identity import Key
from swarmp2p.control.audit.record import Record, load_record
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.control.terms.roster_facts import Handover
from swarmp2p.core.errors import MessageRefused, SwarmError, WrongChain
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.saved_models import Merge
from swarmp2p.peer.hosting.accepted_models import list_accepted_models, measure_record
from swarmp2p.peer.hosting.experiments import other_experiments
from swarmp2p.peer.hosting.outdated_founder import (
    RECOVERY_FOLDER,
    is_recovery_ordered,
    mark_outdated,
    read_missing_merge,
    read_swarm_of_missing_merge,
    withdraw_finding,
)
from swarmp2p.peer.hosting.own_history import is_on_embedded_chain, lacks_merge
from swarmp2p.peer.hosting.roster_exchange import MAX_ROSTER_MESSAGE_BYTES, RosterExchange
from swarmp2p.peer.hosting.ticket_messages import (
    RECORD_UPLOAD,
    ROSTER_UPLOAD,
    HistoryRequest,
    HistoryResponse,
    StandingRequest,
    UploadRequest,
)

_log = logging.getLogger(__name__)

MAX_RECORD_BYTES = 2**28
"""The audit holds a record in memory. The rest of a longer one is ignored, and witnesses cover the later rounds."""


@dataclass(slots=True)
class ReportedSwarm:
    """A swarm as its members describe it. `is_ahead` says that they have proved the founder to lack some of it."""

    terms: Manifest
    name: str
    record: Record | None = None
    claims: dict[Address, Merge] = field(default_factory=dict)
    is_ahead: bool = False


@dataclass(slots=True)
class _Sender:
    wanted: str = ""
    max_bytes: int = 0
    tried: set[str] = field(default_factory=set)
    """The files that it has uploaded, valid or not. None is asked for twice."""
    lock: trio.Lock = field(default_factory=trio.Lock)


class MemberHistories:
    """The reports of one founder's members. With `recovers`, its program has ordered a recovery in advance.

    Attributes:
        folder: The directory of the uploads. Verified models are named by their digests, and records by their contracts.
        heard: The members that have nothing more to send.
        last_upload_at: The trio time at which a piece of a file last arrived.
    """

    def __init__(self, ctx: Context, exchange: RosterExchange, *, recovers: bool = False) -> None:
        self._recovers = recovers
        self._ctx = ctx
        self._exchange = exchange
        self._senders: dict[Address, _Sender] = {}
        self._swarms: dict[tuple[Address, bytes], ReportedSwarm] = {}
        self._own = {terms.contract: terms for terms in (*other_experiments(ctx.site.home.path), ctx.manifest)}
        self._audit_lock = trio.Lock()
        self._has_warned = False
        self.folder = ctx.site.home.path / RECOVERY_FOLDER
        self.heard: set[Address] = set()
        self.last_upload_at = -math.inf
        shutil.rmtree(self.folder, ignore_errors=True)

    @property
    def is_recovery_ordered(self) -> bool:
        return self._recovers or is_recovery_ordered(self._ctx.site.home.path)

    @property
    def newest(self) -> ReportedSwarm | None:
        """The last of the swarms of which the founder provably lacks something."""
        moves = self._ctx.site.roster.current.moves

        def age(swarm: ReportedSwarm) -> tuple[bool, int, tuple[int, int]]:
            contract = swarm.terms.contract
            return (
                contract not in self._own,
                moves[contract].id if contract in moves else 0,
                measure_record(swarm.record),
            )

        return max((swarm for swarm in self._swarms.values() if swarm.is_ahead), key=age, default=None)

    def accepted_models(self, swarm: ReportedSwarm) -> list[Merge]:
        claims = (claim for key, claim in swarm.claims.items() if key not in self._ctx.site.revoked)
        return list_accepted_models(swarm.terms, swarm.record, claims)

    def model_path(self, merge: Merge) -> Path:
        return self.folder / merge.digest.hex()

    async def asks(self, member: Address, request: StandingRequest, *, is_unknown: bool = False) -> bool:
        """Return whether a member should send its history, and if so, expect it."""
        contract = bytes.fromhex(request.contract)
        claim = Merge(request.round, request.merges, bytes.fromhex(request.model))
        # Nobody may follow an order of a founder that is out of date, and an unknown member could not follow any.
        is_needed = self.newest is not None or (is_unknown and contract != self._ctx.manifest.contract)
        if is_needed or await self._lacks(contract, claim):
            self._senders.setdefault(member, _Sender()).wanted = ""
            return True
        self.heard.add(member)
        return False

    async def _lacks(self, contract: Address, merge: Merge) -> bool:
        ctx = self._ctx
        if contract == ctx.manifest.contract:
            return is_on_embedded_chain(ctx.manifest) and await lacks_merge(ctx.contract, merge)
        if contract not in self._own:
            return ctx.manifest.contract not in ctx.site.roster.current.successors(contract, only_ordered=False)
        # A restored founder may have taken its own latest model for `start_from`, before any member could tell it.
        origin = ctx.experiment.origin
        has_just_left = (
            contract == origin.source and origin.start_from.endswith(":latest") and not ctx.view.merged_rounds
        )
        if not (has_just_left and is_on_embedded_chain(self._own[contract]) and merge.merges > origin.merges):
            return False
        return not await self._is_merge_after_handover(self._own[contract], merge)

    async def _is_merge_after_handover(self, terms: Manifest, merge: Merge) -> bool:
        """Return whether the members finished a merge only after the founder had taken its model.

        Without a `Handover`, the old training was not ended, so many such merges may follow. A recovery keeps them.
        """
        ctx = self._ctx
        roster = ctx.site.roster.current
        if terms.contract in roster.pauses:  # The founder does not hold that chain, so no backup can have set it back.
            return True
        has_ended_training = any(fact.contract == ctx.manifest.contract for fact in roster.facts(Handover))
        return has_ended_training and await self._is_merge_on_own_chain(terms.contract, merge)

    async def _is_merge_on_own_chain(self, contract: Address, merge: Merge) -> bool:
        """Return whether the founder's embedded chain has a merge of one of its earlier swarms."""
        ctx = self._ctx
        if not (isinstance(ctx.contract, SwarmContract) and is_on_embedded_chain(ctx.manifest)):
            return False
        with suppress(WrongChain):
            return not await lacks_merge(SwarmContract(ctx.contract.rpc, contract, Key.generate().secret), merge)
        return False

    async def withdraw_lapsed_finding(self) -> None:
        """Give up the missing rounds of the swarm from which this experiment has started, once this one has merged.

        `_lacks` then accepts no further report of them, so the founder would otherwise stay out of date forever.
        """
        ctx = self._ctx
        home, origin = ctx.site.home.path, ctx.experiment.origin
        if not (origin.source and origin.start_from and ctx.view.merged_rounds):
            return
        if (merge := read_missing_merge(home, ctx.manifest.contract)) is None:
            return
        if (merged_in := read_swarm_of_missing_merge(home)) is None:
            has_lapsed = merge.round > 0 and await self._is_merge_on_own_chain(origin.source, merge)
        else:
            has_lapsed = merged_in == origin.source
        if not has_lapsed:
            return
        withdraw_finding(home)
        _log.warning(
            "This experiment has already merged, so it can no longer recover the later rounds of the one from which it "
            "started. The members that have them now follow it, and keep their model in `experiments/`"
        )
        self._has_warned = False
        for swarm in [*self._swarms.values()]:
            await self._judge(swarm)

    def _require_sender(self, member: Address) -> _Sender:
        if member not in self._senders or member in self._ctx.site.revoked:
            raise ValueError("the founder has not asked for this history")
        return self._senders[member]

    def _upload_path(self, member: Address) -> Path:
        return self.folder / f"{member.hex()}.part"

    async def receive_piece(self, member: Address, request: UploadRequest) -> None:
        """Append to the file that a member was asked for. Raise `ValueError` for any other piece."""
        sender = self._require_sender(member)

        def append() -> None:
            self.folder.mkdir(exist_ok=True)
            with self._upload_path(member).open("ab") as file:
                if not sender.wanted or file.tell() != min(request.at, sender.max_bytes):
                    raise ValueError("the founder has not asked for this piece")
                file.write(base64.b64decode(request.data, validate=True)[: sender.max_bytes - file.tell()])

        async with sender.lock:
            await trio.to_thread.run_sync(append)
        self.last_upload_at = trio.current_time()

    async def answer(self, member: Address, request: HistoryRequest) -> HistoryResponse:
        """Verify a member's last upload, and ask for the next one. Raise `ValueError` for an invalid request."""
        sender = self._require_sender(member)
        async with sender.lock:
            swarm = self._find_swarm(member, request)
            upload = self._upload_path(member)
            if sender.wanted:
                sender.tried.add(sender.wanted)
                try:
                    await self._verify(swarm, sender.wanted, upload)
                except (SwarmError, OSError, ValueError) as error:
                    _log.warning("Ignoring a file from %s: %s", self._ctx.name_of(member), error.args[0])
            upload.unlink(missing_ok=True)
            for each in [*self._swarms.values()]:  # This member's roster may refute what another one has reported.
                await self._judge(each)
            sender.wanted, sender.max_bytes = self._choose_file(swarm, request, sender)
            if not sender.wanted:
                self.heard.add(member)
            return HistoryResponse(
                sender.wanted, is_outdated=self.newest is not None, is_recovering=self.is_recovery_ordered
            )

    def _find_swarm(self, member: Address, request: HistoryRequest) -> ReportedSwarm:
        ctx = self._ctx
        try:
            terms = parse_manifest(request.terms, "The member's manifest")
            require_all_founders_signed(terms, "The member's manifest")
        except SwarmError as error:
            raise ValueError(error.args[0]) from None
        if not terms.founded or not self._has_own_founders(terms):
            raise ValueError("the manifest is not that of one of this founder's swarms")
        terms = self._own.get(terms.contract, replace(terms, purpose_file=None, data_file=None, program_folder=None))
        key = terms.contract, terms.digest + terms.chain_id.to_bytes(8)
        if any(member in swarm.claims for other, swarm in self._swarms.items() if other != key):
            raise ValueError("this member has already reported on another swarm")
        is_own = terms.contract in self._own
        name = current_experiment(ctx.site.home.path) if is_own else request.experiment or DEFAULT_EXPERIMENT
        swarm = self._swarms.setdefault(key, ReportedSwarm(terms, name))
        swarm.claims[member] = Merge(request.round, request.merges, bytes.fromhex(request.model))
        return swarm

    def _has_own_founders(self, terms: Manifest) -> bool:
        """A swarm that the backup lacks may have left out a revoked co-founder."""
        own = self._own.get(terms.contract, self._ctx.manifest)
        is_same_rule = (terms.founders[0], terms.k_invite) == (own.founders[0], own.k_invite)
        return is_same_rule and {*terms.founders} <= {*own.founders}

    async def _verify(self, swarm: ReportedSwarm, name: str, upload: Path) -> None:
        if name == ROSTER_UPLOAD:
            entries = parse_untrusted_json(await trio.to_thread.run_sync(upload.read_bytes))
            await self._exchange.merge(await trio.to_thread.run_sync(self._ctx.site.roster.verify, entries))
        elif name == RECORD_UPLOAD:
            async with self._audit_lock:
                path = upload.replace(upload.with_suffix(".jsonl"))
                try:
                    record = await trio.to_thread.run_sync(load_record, path, swarm.terms, abandon_on_cancel=True)
                    swarm.record = max(swarm.record, record, key=measure_record)
                finally:
                    if swarm.record is None or swarm.record.path != path:
                        path.unlink()
        elif (await trio.to_thread.run_sync(hash_file, upload)).digest.hex() == name:
            upload.replace(self.folder / name)
        else:
            raise MessageRefused("It is not the model that the swarm has accepted.")

    async def _judge(self, swarm: ReportedSwarm) -> None:
        ctx = self._ctx
        contract = swarm.terms.contract
        models = self.accepted_models(swarm)
        if swarm.record is not None and (rounds := swarm.record.audit.rounds):  # A vote may have discarded this merge.
            models.append(Merge(rounds[-1].round, len(rounds), rounds[-1].merged))
        if not models:
            swarm.is_ahead = False
            return
        last = max(models)
        # Anybody can deploy signed terms again, but nobody merges there without the founder's invitations.
        is_genuine = last.round > 0
        if contract not in self._own and (move := ctx.site.roster.current.moves.get(contract)) is not None:
            is_genuine = move.terms == swarm.terms.digest.hex()
            swarm.name = move.name
        swarm.is_ahead = is_genuine and await self._lacks(contract, last)
        if swarm.is_ahead and not self._has_warned:
            self._has_warned = True
            error = mark_outdated(ctx.site.home.path, ctx.manifest.contract, last, merged_in=contract)
            if self.is_recovery_ordered:
                _log.info("%s", error.args[0])
            else:
                _log.warning("%s", error)

    def _choose_file(self, swarm: ReportedSwarm, request: HistoryRequest, sender: _Sender) -> tuple[str, int]:
        if ROSTER_UPLOAD not in sender.tried and request.roster_digest != self._ctx.site.roster.current.digest:
            return ROSTER_UPLOAD, MAX_ROSTER_MESSAGE_BYTES
        if RECORD_UPLOAD not in sender.tried and request.recorded and not _covers(swarm.record, request):
            return RECORD_UPLOAD, MAX_RECORD_BYTES
        for merge in self.accepted_models(swarm) if swarm.is_ahead else ():
            if self.model_path(merge).exists():
                break
            if (name := merge.digest.hex()) in request.models and name not in sender.tried:
                return name, swarm.terms.size
        return "", 0


def _covers(record: Record | None, request: HistoryRequest) -> bool:
    """Return whether a record has everything that the one which a request describes can have."""
    if record is None:
        return False
    *earlier, last = (digest.hex() for digest in (record.audit.genesis, *(item.merged for item in record.audit.rounds)))
    has_same_end = request.recorded == [last, record.history.view.head.hex()] and not request.has_late_verdict
    return request.recorded[0] in earlier or has_same_end
