"""Deep audits, which recompute merges from stored updates and detect tampered content."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.audit.history_checks import audit_on_chain_history
from swarmp2p.control.audit.recompute import recompute_merged_models
from swarmp2p.control.audit.report import AuditDiscrepancy, AuditedTrainingRound, AuditReport, report_to_json
from swarmp2p.core.contract_events import EnrolCall, Enrolled, FinalizeCall, Updated
from swarmp2p.core.contract_model import ContractModel
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import ContentCorrupt
from swarmp2p.core.messages import Attestation, Invite
from swarmp2p.core.model_slices import chunk_range_of_slice
from swarmp2p.core.types import CHUNK_SIZE, NO_ADDRESS, Address, Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, cid, hash_bytes, slice_digest
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.testing.fake_control_plane import MemoryChain
from tests.control.audit.honest_run import CHUNKS, Chunks, Run, honest_run
from tests.long_runs import long_cases


@pytest.fixture(scope="module")
def run() -> Run:
    return honest_run("alice", "bob")


def text(run: Run, digest: bytes) -> str:
    return str(cid(digest, run.manifest.size))


def tampered(chunks: Chunks, name: Digest, index: int, data: bytes) -> Chunks:
    return Chunks(chunks.leaf_lists, {**chunks.chunks, (name, index): data})


def finding_of(report: AuditReport) -> AuditDiscrepancy:
    assert report.finding is not None
    return report.finding


def test_honest_run_recomputes_to_the_same_cids(run: Run) -> None:
    report = run.audit(source=run.content["bob"])
    assert report.finding is None
    for each in report.rounds:
        assert each.content is not None
        assert each.recomputed
        assert each.content.merged_held
        assert each.content.missing == []
    assert [each["content"]["recomputed"] for each in report_to_json(report)["rounds"]] == [True, True, True]


def test_merges_are_recomputed_from_a_store_directory(run: Run, tmp_path: Path) -> None:
    fill(tmp_path, run.content["bob"])
    report = run.audit(source=StoreDirectoryReader(tmp_path))
    assert report.finding is None
    assert all(each.recomputed for each in report.rounds)


def fill(folder: Path, chunks: Chunks) -> None:
    """A content folder with these files."""
    store = EmbeddedStore(folder)
    for name in chunks.leaf_lists:
        assert store.put(b"".join(chunks.chunks[name, index] for index in range(CHUNKS))).digest == name
    store.close()


@pytest.mark.integration
def test_audit_passes_with_one_members_partial_content() -> None:
    run = honest_run("alice", "bob", "carol", "dave")
    for content in run.content.values():
        report = run.audit(source=content)
        assert report.finding is None
        for each in report.rounds:
            assert each.content is not None
            assert each.content.merged_held
            assert bool(each.content.missing) != each.recomputed
    together = run.audit(source=run.everything())
    assert all(each.recomputed for each in together.rounds)


@pytest.mark.integration
def test_excluded_updates_are_left_out_of_recomputation() -> None:
    run = honest_run("alice", "bob", "carol", "dave", rotten="dave")
    report = run.audit(source=run.everything())
    assert report.finding is None
    left_out = [update.address for each in report.rounds for update in each.inputs if not update.included]
    assert set(left_out) == {run.address("dave")}
    assert all(each.recomputed for each in report.rounds)


@pytest.mark.integration
def test_pruned_updates_are_not_a_discrepancy() -> None:
    run = honest_run("alice", "bob", keep_rounds=0)
    first = run.audit(source=run.everything())
    assert first.finding is None
    content = first.rounds[0].content
    assert content is not None
    assert content.slices == []
    assert set(content.missing) == {run.address("alice"), run.address("bob")}
    assert not first.rounds[0].recomputed


def test_report_names_missing_updates(run: Run) -> None:
    update = run.audit().rounds[1].included[0]
    report = run.audit(source=run.content["bob"].without(update.digest))
    assert report.finding is None
    assert [each.recomputed for each in report.rounds] == [True, False, True]
    content = report.rounds[1].content
    assert content is not None
    assert content.missing == [update.address]
    assert f"recomputed 0 of 2 model slices, missing files: updates from 0x{update.address.hex()}" in "\n".join(
        report.lines()
    )


def test_empty_store_passes_without_recomputation(run: Run) -> None:
    report = run.audit(source=Chunks({}, {}))
    assert report.finding is None
    assert not any(each.recomputed for each in report.rounds)


def test_tampered_update_chunk_is_detected(run: Run) -> None:
    update = run.audit().rounds[1].included[1]
    good = run.content["bob"]
    other = bytes(CHUNK_SIZE)
    report = run.audit(source=tampered(good, update.digest, 2, other))
    leaf = good.leaf_lists[update.digest][2 * HASH_SIZE : 3 * HASH_SIZE]
    what = f"chunk 2 of the model update from 0x{update.address.hex()} {text(run, update.digest)}"
    assert report.finding == AuditDiscrepancy(2, what, f"0x{leaf.hex()}", f"0x{hashlib.sha256(other).hexdigest()}")


def test_tampered_chunk_of_merged_or_initial_model_is_detected(run: Run) -> None:
    good = run.content["bob"]
    merged = run.audit().rounds[0].merged
    finding = finding_of(run.audit(source=tampered(good, merged, 3, b"short")))
    assert (finding.round, finding.what) == (1, f"chunk 3 of the aggregated model {text(run, merged)}")
    genesis = run.manifest.genesis
    finding = finding_of(run.audit(source=tampered(run.everything(), genesis, 0, bytes(CHUNK_SIZE))))
    assert (finding.round, finding.what) == (0, f"chunk 0 of the initial model {text(run, genesis)}")


def test_substituted_model_file_is_detected(run: Run) -> None:
    good = run.content["bob"]
    first, second = (run.audit().rounds[place].merged for place in (0, 1))
    lists = {**good.leaf_lists, first: good.leaf_lists[second]}
    finding = finding_of(run.audit(source=Chunks(lists, good.chunks)))
    assert finding == AuditDiscrepancy(1, "content of the aggregated model", text(run, first), text(run, second))
    finding = finding_of(run.audit(source=Chunks({**lists, first: b"odd"}, good.chunks)))
    assert finding.what == "content of the aggregated model"


def test_corruption_reported_by_the_store_is_a_discrepancy(run: Run) -> None:
    update = run.audit().rounds[1].included[0]

    class Rotten(Chunks):
        def read_chunk(self, name: Digest, index: int) -> bytes:
            if (name, index) == (update.digest, 1):
                raise ContentCorrupt("rotten on disk")
            return super().read_chunk(name, index)

    good = run.content["bob"]
    finding = finding_of(run.audit(source=Rotten(good.leaf_lists, good.chunks)))
    assert (finding.round, finding.found) == (2, "rotten on disk")


def test_earliest_content_or_history_discrepancy_is_reported(run: Run) -> None:
    records = [
        replace(each, weight=11) if isinstance(each, Updated) and each.round == 3 else each
        for each in run.evidence.records
    ]
    evidence = replace(run.evidence, records=tuple(records))
    assert finding_of(run.audit(evidence, run.content["bob"])).round == 3
    update = run.audit().rounds[1].included[0]
    bad = tampered(run.content["bob"], update.digest, 0, bytes(CHUNK_SIZE))
    assert finding_of(run.audit(evidence, bad)).round == 2


@dataclass(frozen=True)
class Cheated:
    """A validly signed history from f + 1 colluders, in which only the merge can be wrong."""

    evidence: SwarmStateAndHistory
    source: Chunks


def collude(run: Run, content: Chunks, models: Sequence[bytes], *, weights: Sequence[int] = (10, 10)) -> Cheated:
    """The first round of a run with other updates (index 0 and 1) and another merged model (the last)."""
    evidence, members = run.evidence, [each for each in run.evidence.records if isinstance(each, Enrolled)]
    names = sorted(run.keys, key=lambda name: [each.address for each in members].index(run.address(name)))
    hashed = [hash_bytes(model) for model in models]
    chunks = dict(content.chunks)
    for each, model in zip(hashed, models, strict=True):
        chunks |= {(each.digest, i): model[i * CHUNK_SIZE : (i + 1) * CHUNK_SIZE] for i in range(CHUNKS)}
    source = Chunks({**content.leaf_lists, **{each.digest: each.leaf_list for each in hashed}}, chunks)
    *updates, merged = hashed
    chain = MemoryChain(evidence.config, lambda: evidence.view.block_timestamp)
    for record in members:
        assert isinstance(record.call, EnrolCall)
        chain.transact(partial(_enrol, record.address, record.call.invite, evidence.config.founders), record.call)
    for name, update, weight in zip(names, updates, weights, strict=True):
        chain.transact(partial(_submit, run.address(name), update.digest, weight))
    ranges = [chunk_range_of_slice(slice_, 2, CHUNKS) for slice_ in range(2)]
    slices = tuple(slice_digest(merged.leaf_list[HASH_SIZE * r.start : HASH_SIZE * r.stop]) for r in ranges)
    digest = signing_digest(Attestation(1, chain.model.inputs, 0, merged.digest, slices, 3), evidence.domain, keccak256)
    signed = [(3, run.keys[name].sign(digest)) for name in names]
    signers = [(3, run.address(name)) for name in names]
    chain.transact(
        lambda model: model.finalize(NO_ADDRESS, 1, 0, merged.digest, slices, signers),
        FinalizeCall(1, 0, merged.digest, slices, tuple(signed)),
    )
    return Cheated(chain.evidence(), source)


def _enrol(who: Address, invite: Invite, founders: Sequence[Address], model: ContractModel) -> None:
    model.enrol(who, invite, founders, b"")


def _submit(who: Address, digest: bytes, weight: int, model: ContractModel) -> None:
    model.submit_update(who, 1, digest, weight, 0, 0)


def audit(run: Run, cheated: Cheated) -> AuditReport:
    report = audit_on_chain_history(cheated.evidence, run.manifest)
    assert report.finding is None
    recompute_merged_models(
        report, cheated.source, run.evidence.config, rule_from_id(run.manifest.rule), run.manifest.max_abs
    )
    return report


def first_round(run: Run) -> tuple[AuditedTrainingRound, list[bytes]]:
    """The first round, its updates by index, and the merged model."""
    each, content = run.audit().rounds[0], run.everything()
    digests = [update.digest for update in sorted(each.inputs, key=lambda update: update.index)] + [each.merged]
    return each, [b"".join(content.chunks[digest, i] for i in range(CHUNKS)) for digest in digests]


def test_synthetic_history_of_a_correct_merge_passes(run: Run) -> None:
    _, models = first_round(run)
    report = audit(run, collude(run, run.everything(), models))
    assert report.finding is None
    assert report.rounds[0].recomputed


def test_wrong_merge_signed_by_colluders_is_detected(run: Run) -> None:
    each, models = first_round(run)
    wrong = models[2][:-4] + np.float32(5.0).tobytes()
    cheated = collude(run, run.everything(), [*models[:2], wrong])
    finding = finding_of(audit(run, cheated))
    what = "aggregated model, recomputed from its 2 updates"
    assert finding == AuditDiscrepancy(1, what, text(run, each.merged), text(run, hash_bytes(wrong).digest))


def test_wrong_slice_is_detected_when_another_cannot_be_recomputed(run: Run) -> None:
    _, models = first_round(run)
    wrong = models[2][:-4] + np.float32(5.0).tobytes()
    cheated = collude(run, run.everything(), [*models[:2], wrong])
    partly = {
        place: data for place, data in cheated.source.chunks.items() if place != (hash_bytes(models[0]).digest, 1)
    }
    finding = finding_of(audit(run, Cheated(cheated.evidence, Chunks(cheated.source.leaf_lists, partly))))
    assert finding.what == "signed digest of model slice 1, recomputed from 2 updates"


def test_merge_with_undeclared_weights_is_detected(run: Run) -> None:
    _, models = first_round(run)
    finding = finding_of(audit(run, collude(run, run.everything(), models, weights=(10, 11))))
    assert finding.what == "aggregated model, recomputed from its 2 updates"


def test_merged_update_with_nan_is_detected(run: Run) -> None:
    _, models = first_round(run)
    bad = models[0][:-4] + np.float32(np.nan).tobytes()
    finding = finding_of(audit(run, collude(run, run.everything(), [bad, *models[1:]])))
    assert finding.what.startswith("model update from 0x")
    assert "NaN" in finding.found


def test_attested_slices_must_match_the_merged_model(run: Run) -> None:
    _, models = first_round(run)
    cheated = collude(run, Chunks({}, {}), models)
    report = audit_on_chain_history(cheated.evidence, run.manifest)
    report.rounds[0].slices = report.rounds[0].slices[::-1]
    kept = cheated.source
    recompute_merged_models(report, kept, run.evidence.config, rule_from_id(run.manifest.rule), run.manifest.max_abs)
    assert finding_of(report).what == "signed digest of slice 0 of the aggregated model"


@pytest.mark.integration
@pytest.mark.parametrize(
    "text", ["fedavgm", "norm_clipping;wire=int8", *long_cases(["fedyogi;wire=bf16", "geometric_median"])]
)
def test_audit_recomputes_merges_of_other_aggregation_rules(text: str) -> None:
    """If an earlier model that the rule needs is missing, the audit reports that and still passes."""
    run = honest_run("alice", "bob", "carol", "dave", "erin", rule=text)
    report = run.audit(source=run.everything())
    assert report.finding is None
    assert [each.recomputed for each in report.rounds] == [True] * len(report.rounds)
    rule = rule_from_id(run.manifest.rule)
    before = report.rounds[0].merged
    partly = run.audit(source=run.everything().without(before))
    assert partly.finding is None
    second = partly.rounds[1].content
    assert second is not None
    if rule.heads:
        assert second.earlier_missing == [before]
        assert not partly.rounds[1].recomputed
        assert "missing files: earlier global models" in "\n".join(partly.lines())
    else:
        assert partly.rounds[1].recomputed
