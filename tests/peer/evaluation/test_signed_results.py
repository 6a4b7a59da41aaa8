"""Signed statements, and what is in them: masked sums, and encrypted predictions."""

import base64
import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from eth_account import Account
from eth_account.messages import encode_defunct

from swarmp2p import ClassificationResults
from swarmp2p.core.errors import MessageRefused
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.peer.evaluation import masked_sums, predictions, signed_results
from swarmp2p.peer.evaluation.signed_results import (
    RETAINED_FILES_PER_MEMBER_BY_KIND,
    EvaluationResult,
    EvaluationStatementStore,
    PredictionRequest,
    ResultsTable,
    SecureSumContribution,
    Statement,
    format_address_as_hex,
    parse_and_verify_signed_statement,
)
from tests.peer.evaluation.made_up import CID, KEYS, MANIFEST, cases, pooled, stated

TABLE = ResultsTable(
    tells="table", results=(EvaluationResult(model=CID, round=3, numbers={"loss": 0.1}, scores=cases(3, 20).scores),)
)


def compact(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


def resigned(data: bytes, **changed: Any) -> bytes:
    """Change fields of a statement and sign it again with eth_account."""
    whole = json.loads(data)
    whole["statement"]["says"] |= changed
    whole["signature"] = Account.sign_message(
        encode_defunct(compact(whole["statement"])), KEYS[0].secret
    ).signature.hex()
    return compact(whole)


def test_statement_is_stored_by_cid_with_a_wallet_compatible_signature(tmp_path: Path) -> None:
    made, box = stated(tmp_path, KEYS[0], TABLE), EvaluationStatementStore(tmp_path, MANIFEST)
    assert box.statements() == [made]
    assert (made.says, made.member, made.public) == (TABLE, KEYS[0].address, KEYS[0].public)
    hashed = hash_file(box.path(made.cid))
    assert cid_text(hashed.digest, hashed.size) == made.cid
    assert resigned(box.path(made.cid).read_bytes()) == box.path(made.cid).read_bytes()


def test_tampered_or_malformed_statement_fails_verification(tmp_path: Path) -> None:
    data = EvaluationStatementStore(tmp_path, MANIFEST).path(stated(tmp_path, KEYS[0], TABLE).cid).read_bytes()
    assert (
        parse_and_verify_signed_statement(data.replace(b'"round":3', b'"round":4'), MANIFEST).member != KEYS[0].address
    )
    assert parse_and_verify_signed_statement(resigned(data, of_a_later_release=1), MANIFEST).says == TABLE
    wrong = [
        b"", b"[]", b"[" * 100_000, data[:-1], data + b" ", resigned(data, kind="other"), resigned(data, final="../../key"),
        resigned(data, packages={"a\x1b[2J": "1"}), resigned(data, lends="yes"),
        resigned(data.replace(b'"cases":[3,20]', b'"cases":[0,0]')),
    ]  # fmt: skip
    for each in wrong:
        with pytest.raises(MessageRefused):
            parse_and_verify_signed_statement(each, MANIFEST)
    with pytest.raises(MessageRefused, match="another swarm"):
        parse_and_verify_signed_statement(data, replace(MANIFEST, contract=bytes(range(20))))


def test_store_keeps_the_newest_statements_and_skips_corrupt_files(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    box, request = (
        EvaluationStatementStore(tmp_path, MANIFEST),
        PredictionRequest(why="why", readers=(KEYS[0].public.hex(),)),
    )
    old = box.path(box.sign_and_add(TABLE, KEYS[0]).cid).read_bytes()
    kept = [box.sign_and_add(TABLE, key) for key in KEYS[:2]]
    kept += [box.sign_and_add(request, KEYS[0]) for _ in range(RETAINED_FILES_PER_MEMBER_BY_KIND["request"] + 2)][2:]
    box.add(old)
    assert {path.stem for path in box.folder.iterdir()} == {each.cid for each in kept}
    box.path(CID).write_bytes(old)
    assert {each.cid for each in EvaluationStatementStore(tmp_path, MANIFEST).statements()} == {
        each.cid for each in kept
    }
    assert "Skipped the signed evaluation file" in caplog.text


def shares_of(folder: Path, sites: list[ClassificationResults]) -> list[Statement[ResultsTable]]:
    def state(key: Any, share: SecureSumContribution) -> Statement[ResultsTable]:
        return stated(folder, key, ResultsTable(tells="sums", share=share))

    ready = [
        state(key, SecureSumContribution(model=CID, round=1, classes=sites[0].classes, nonce=key.address.hex()[:32]))
        for key in KEYS[:3]
    ]
    return [
        state(
            key,
            masked_sums.mask_site_metric_counts(
                own.says.share, found, key, [each for each in ready if each is not own]
            ),
        )
        for key, own, found in zip(KEYS, ready, sites, strict=False)
    ]


@pytest.mark.parametrize("counts", [[(90, 10), (3, 80), (0, 60)], [(40, 3, 50), (9, 90, 0), (20, 20, 20)]])
def test_masked_counts_sum_to_the_pooled_scores(tmp_path: Path, counts: list[tuple[int, ...]]) -> None:
    sites = [cases(*each, seed=seed) for seed, each in enumerate(counts)]
    tables, whole = shares_of(tmp_path, sites), pooled(sites).scores
    scores, by = masked_sums.aggregate_masked_site_scores(tables, CID)
    assert (scores.cases, scores.right, len(by)) == (whole.cases, whole.right, 3)
    assert scores.brier == pytest.approx(whole.brier, abs=1e-6)
    assert scores.auc == pytest.approx(whole.auc, abs=2e-3)

    arrays = [np.frombuffer(base64.b64decode(each.says.share.masked), "<u8") for each in tables]
    for some in (arrays[0], arrays[0] + arrays[1]):
        assert some.min() > 2**32, "counts are small, and noise is not"
    assert masked_sums.aggregate_masked_site_scores(tables[:2], CID) is None
    spoilt = tables[2].says.share.model_copy(update={"masked": tables[1].says.share.masked})
    assert (
        masked_sums.aggregate_masked_site_scores(
            [*tables[:2], stated(tmp_path, KEYS[2], ResultsTable(tells="sums", share=spoilt))], CID
        )
        is None
    )


def test_only_recipients_can_decrypt_predictions(tmp_path: Path) -> None:
    box, (asker, reader, site, other, _) = EvaluationStatementStore(tmp_path, MANIFEST), KEYS
    own = cases(2, 1, classes=["well", "=cmd()"], rows=[70, 71, 75])
    predictions.save_predictions(box, signed_results.EvaluatedModel(model=CID, round=3), own)
    request = box.sign_and_add(PredictionRequest(why="pairs", readers=(asker.public.hex(), reader.public.hex())), asker)
    answer = box.sign_and_add(
        predictions.encrypt_predictions_for_recipients(predictions.load_predictions(box), request, site.address), site
    )
    assert b"probabilities" not in base64.b64decode(answer.says.sealed)
    assert [answer.is_for(key.address) for key in (asker, reader, site, other)] == [True, True, True, False]
    for key in (asker, reader):
        (found,) = predictions.decrypt_member_predictions(box.read_full(answer.cid), key)
        assert (found.rows, found.truth, found.probabilities) == ([70, 71, 75], [0, 0, 1], own.probabilities.tolist())

    stolen = answer.says.model_copy(
        update={"keys": {format_address_as_hex(other.address): answer.says.keys[format_address_as_hex(asker.address)]}}
    )
    for what, key in (
        (answer, other),
        (replace(answer, says=stolen), other),
        (box.sign_and_add(answer.says, other), asker),
    ):
        with pytest.raises(MessageRefused):
            predictions.decrypt_member_predictions(what, key)
    last = predictions.predictions_to_csv([("a", [found])], lambda _: "swarm").splitlines()[-1]
    assert last.startswith(f"a,swarm,{CID},75,'=cmd(),")


@pytest.mark.parametrize(("spread", "warns"), [(1, False), (0.01, True), (100, True)])
def test_a_site_is_warned_if_the_steps_of_a_masked_sum_distort_its_auc(
    spread: float, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    truth = np.arange(400) % 2
    logits = spread * (np.random.default_rng(0).normal(size=400) + truth - 2)
    share = SecureSumContribution(model=CID, round=1, classes=("0", "1"), nonce="00" * 16)
    masked_sums.mask_site_metric_counts(share, ClassificationResults(truth, 1 / (1 + np.exp(-logits))), KEYS[0], [])
    assert ("The securely aggregated AUC may be inaccurate" in caplog.text) is warns


def test_the_signature_of_a_new_statement_is_recovered_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recover = Mock(wraps=signed_results.recover_public_key)
    monkeypatch.setattr(signed_results, "recover_public_key", recover)
    box = EvaluationStatementStore(tmp_path, MANIFEST)
    made = box.sign_and_add(TABLE, KEYS[0])
    assert box.statements() == [made]
    assert recover.call_count == 1


@pytest.mark.parametrize("switch_at", [1, 2, 3])
def test_a_statement_that_arrives_while_another_is_added_is_kept(tmp_path, switch_at):
    source, store = (EvaluationStatementStore(tmp_path / name, MANIFEST) for name in ("source", "target"))
    first, second = (source.sign_and_add(ResultsTable(tells="table"), key) for key in KEYS[:2])

    class SwitchingLock:
        """Does a second thread's work when the first one releases the lock."""

        releases = 0

        def __enter__(self):
            pass

        def __exit__(self, *_):
            self.releases += 1
            if self.releases == switch_at:
                store.add(source.path(second.cid).read_bytes(), second)

    store._lock = SwitchingLock()
    store.add(source.path(first.cid).read_bytes(), first)
    assert {statement.cid for statement in store.statements()} == {first.cid, second.cid}
