"""Recomputation of a swarm's merges from the files that are still available (docs/reference/protocol.md, sections 5, 6
and 8).

Members may delete updates after they are merged, so missing files are reported but are not discrepancies.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from operator import attrgetter

from swarmp2p.control.audit.report import (
    AuditedTrainingRound,
    AuditReport,
    MemberUpdateInRound,
    MergeRecomputationResult,
    format_value_for_display,
    raise_discrepancy,
    raise_discrepancy_if_unequal,
)
from swarmp2p.core.config import Config
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable, InvalidUpdate, MalformedModel
from swarmp2p.core.mask_groups import find_member_positions_per_group
from swarmp2p.core.model_slices import chunk_range_of_slice
from swarmp2p.core.tensor_schema import HEADER_LENGTH_PREFIX_BYTES, ModelFileSchema, parse_header_length, parse_schema
from swarmp2p.core.types import NO_DIGEST, Digest
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, cid_text, leaf_at, root, slice_digest
from swarmp2p.ml.merge.rule import RoundInputs, Rule
from swarmp2p.ml.merge.validate import validate_model_update_chunk


def recompute_merged_models(
    report: AuditReport, content: StoreDirectoryReader, config: Config, rule: Rule, max_abs: float
) -> None:
    """Repeat the aggregation of model updates for every training round in an audit report, and add the outcomes to the
    report.

    If there are several discrepancies, the earliest becomes the report's finding.
    """
    if report.finding is not None and not report.rounds:
        return
    recomputer = _MergedModelVerifier(content, config, rule, max_abs)
    with report.capture_finding():
        recomputer.verify_model(0, "initial model", config.genesis)
        for position, round_report in enumerate(report.rounds):
            report.rounds[position] = replace(round_report, content=recomputer.recompute_round(round_report, report))


class _MergedModelVerifier:
    """A verifier that repeats each round's model aggregation from stored files, and compares the result with the hashes
    that members signed.

    A file's leaf list is the concatenation of its chunks' SHA-256 hashes, from which the file's digest is computed.
    """

    def __init__(self, content: StoreDirectoryReader, config: Config, rule: Rule, max_abs: float) -> None:
        self._content, self._config, self._rule, self._max_abs = content, config, rule, max_abs
        self._schema: ModelFileSchema | None = None
        self._verified_leaves: dict[Digest, bytes] = {}
        """The leaf lists that were verified in this round. They are cached because computing a large file's root is
        slow.
        """

    def _cid(self, digest: Digest) -> str:
        return cid_text(digest, self._config.size)

    # Files

    def _load_leaves(self, round_: int, description: str, digest: Digest, size: int) -> bytes | None:
        """Return a file's chunk hashes (its leaf list) after verifying them against the file's digest, or `None` if the
        file is not stored.
        """
        if digest in self._verified_leaves:
            return self._verified_leaves[digest]
        leaves = self._content.leaf_list(digest)
        if leaves is None:
            return None
        try:
            actual_cid = cid_text(root(leaves, size).digest, size)
        except ContentCorrupt as error:
            actual_cid = str(error)
        raise_discrepancy_if_unequal(round_, f"content of the {description}", cid_text(digest, size), actual_cid)
        self._verified_leaves[digest] = leaves
        return leaves

    def _load_chunk(
        self, round_: int, description: str, digest: Digest, size: int, index: int, leaves: bytes
    ) -> bytes | None:
        """Return a chunk of a file after verifying it against its hash in `leaves`, or `None` if it is not stored."""
        leaf = leaf_at(leaves, index)
        subject = f"chunk {index} of the {description} {cid_text(digest, size)}"
        try:
            data = self._content.read_chunk(digest, index)
        except ContentUnavailable:
            return None
        except ContentCorrupt as error:
            raise_discrepancy(round_, subject, leaf, str(error.args[0]))
        raise_discrepancy_if_unequal(round_, subject, leaf, hashlib.sha256(data).digest())
        return data

    def verify_model(self, round_: int, description: str, digest: Digest) -> bool:
        """Verify every stored chunk of a model, and return whether the model is stored completely."""
        size, chunks = self._config.size, range(self._config.chunks)
        leaves = self._load_leaves(round_, description, digest, size)
        if leaves is None:
            return False
        return sum(
            self._load_chunk(round_, description, digest, size, index, leaves) is not None for index in chunks
        ) == len(chunks)

    def _find_schema(self, digests: Iterable[Digest]) -> ModelFileSchema | None:
        """Return the model's tensor layout (its schema) from the first of the given files whose header has the hash
        that the contract records, or `None`.
        """
        for digest in digests:
            try:
                head = self._content.read_chunk(digest, 0)
                length = parse_header_length(head[:HEADER_LENGTH_PREFIX_BYTES], self._config.size)
                for index in range(1, self._config.chunks):
                    if len(head) >= length:
                        break
                    head += self._content.read_chunk(digest, index)
                if hashlib.sha256(head[:length]).digest() == self._config.schema:
                    return parse_schema(head[:length], self._config.size)
            except (ContentUnavailable, ContentCorrupt, MalformedModel):
                continue
        return None

    # Rounds

    def recompute_round(self, round_report: AuditedTrainingRound, report: AuditReport) -> MergeRecomputationResult:
        """Verify a round's stored merged model, and recompute it from the updates that are stored."""
        self._verified_leaves.clear()
        result = MergeRecomputationResult(
            self.verify_model(round_report.round, "aggregated model", round_report.merged)
        )
        leaves = self._load_leaves(round_report.round, "aggregated model", round_report.merged, self._config.size)
        if leaves is not None:
            for slice_, attested in enumerate(round_report.slices):
                chunks = chunk_range_of_slice(slice_, round_report.k, self._config.chunks)
                actual = slice_digest(leaves[HASH_SIZE * chunks.start : HASH_SIZE * chunks.stop])
                raise_discrepancy_if_unequal(
                    round_report.round, f"signed digest of slice {slice_} of the aggregated model", attested, actual
                )
        if self._schema is None and round_report.round == report.rounds[0].round:
            self._schema = self._find_schema(chain([report.genesis], (other.merged for other in report.rounds)))
        if self._schema is None and self._config.update_schema == self._config.schema:
            self._schema = self._find_schema(update.digest for update in round_report.included)
        heads = self._ancestor_models(round_report, report)
        slice_leaves = [self._merge_slice(round_report, heads, slice_, result) for slice_ in range(round_report.k)]
        self._compare_with_attested(round_report, slice_leaves)
        result.slices = [slice_ for slice_, leaf_list in enumerate(slice_leaves) if leaf_list is not None]
        return result

    def _compare_with_attested(self, round_report: AuditedTrainingRound, slice_leaves: Sequence[bytes | None]) -> None:
        recomputed = [leaf_list for leaf_list in slice_leaves if leaf_list is not None]
        if len(recomputed) == round_report.k:
            merged = root(b"".join(recomputed), self._config.size).digest
            subject = f"aggregated model, recomputed from its {len(round_report.included)} updates"
            raise_discrepancy_if_unequal(round_report.round, subject, self._cid(merged), self._cid(round_report.merged))
        for slice_, leaf_list in enumerate(slice_leaves):
            if leaf_list is not None:
                subject = f"signed digest of model slice {slice_}, recomputed from {len(round_report.included)} updates"
                raise_discrepancy_if_unequal(
                    round_report.round, subject, slice_digest(leaf_list), round_report.slices[slice_]
                )

    def _ancestor_models(self, round_report: AuditedTrainingRound, report: AuditReport) -> list[Digest]:
        """Return the earlier models that the aggregation rule takes as input: the one that the round trained from, its
        parent, and so on.
        """
        heads, number = [round_report.parent], round_report.parent_round
        while len(heads) < self._rule.heads:
            ancestor = report.rounds[bisect_left(report.rounds, number, key=attrgetter("round"))]
            if ancestor.round == number:
                heads.append(ancestor.parent)
                number = ancestor.parent_round
            else:  # A model before a checkpoint is unknown, and so counts as a missing file.
                heads.append(NO_DIGEST if number else self._config.genesis)
        return heads[: self._rule.heads]

    def _merge_slice(
        self, round_report: AuditedTrainingRound, heads: Sequence[Digest], slice_: int, result: MergeRecomputationResult
    ) -> bytes | None:
        """Aggregate one slice (a range of the model's chunks) again, and return the hashes of the resulting chunks. If
        an input is missing, record that in `result` and return `None`.
        """
        if self._schema is None:
            self._note_missing(round_report, round_report.included, result)
            return None
        order = [update.index for update in round_report.included]
        inputs = RoundInputs(
            self._schema,
            [partial(self._load_update_chunk, round_report.round, update) for update in round_report.included],
            [update.weight for update in round_report.included],
            [
                partial(self._require_chunk, round_report.round, "earlier global model", head, self._config.size)
                for head in heads
            ],
            find_member_positions_per_group(round_report.groups, order),
        )
        leaves = bytearray()
        try:
            merge = self._rule.begin(inputs)
            for chunk in chunk_range_of_slice(slice_, round_report.k, self._config.chunks):
                leaves += hashlib.sha256(merge.chunk(chunk)).digest()
        except _ChunkMissingError as missing:
            if missing.update:
                missing_updates = [
                    update
                    for update in round_report.included
                    if not self._has_update_chunk(round_report.round, update, missing.chunk)
                ]
                self._note_missing(round_report, missing_updates, result)
            elif missing.digest not in result.earlier_missing:
                result.earlier_missing.append(missing.digest)
            return None
        return bytes(leaves)

    def _note_missing(
        self,
        round_report: AuditedTrainingRound,
        missing_updates: Iterable[MemberUpdateInRound],
        result: MergeRecomputationResult,
    ) -> None:
        result.missing += [update.address for update in missing_updates if update.address not in result.missing]

    def _has_update_chunk(self, round_: int, update: MemberUpdateInRound, chunk: int) -> bool:
        try:
            self._load_update_chunk(round_, update, chunk)
        except _ChunkMissingError:
            return False
        return True

    def _load_update_chunk(self, round_: int, update: MemberUpdateInRound, chunk: int) -> bytes:
        """Return a chunk of a member's model update after checking that it is valid for aggregation, or raise
        `_ChunkMissingError`.
        """
        description = f"model update from {format_value_for_display(update.address)}"
        data = self._require_chunk(round_, description, update.digest, self._config.update_size, chunk, is_update=True)
        assert self._schema is not None
        try:
            validate_model_update_chunk(self._rule.update_schema(self._schema), chunk, data, self._max_abs)
        except InvalidUpdate as error:
            raise_discrepancy(round_, description, "an update that is valid for aggregation", str(error.args[0]))
        return data

    def _require_chunk(
        self, round_: int, description: str, digest: Digest, size: int, chunk: int, *, is_update: bool = False
    ) -> bytes:
        """Return a verified chunk of a file, or raise `_ChunkMissingError`."""
        leaves = self._load_leaves(round_, description, digest, size)
        data = None if leaves is None else self._load_chunk(round_, description, digest, size, chunk, leaves)
        if data is None:
            raise _ChunkMissingError(digest, chunk, update=is_update)
        return data


class _ChunkMissingError(Exception):
    """An internal signal that aborts a merge because one of its input chunks is not stored."""

    def __init__(self, digest: Digest, chunk: int, *, update: bool) -> None:
        super().__init__(digest, chunk)
        self.digest = digest
        self.chunk = chunk
        self.update = update
