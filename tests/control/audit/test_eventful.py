"""Audits of a run with an expulsion, a leave, a rollback and a reopening, intact and tampered with."""

import re
from dataclasses import fields, replace
from typing import Any

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.audit.report import AuditedTrainingRound, report_to_json
from swarmp2p.core.contract_events import (
    Enrolled,
    Expelled,
    Idled,
    Left,
    Merged,
    Opened,
    Reopened,
    Reported,
    RolledBack,
    Sealed,
    Stopped,
    Updated,
)
from swarmp2p.core.types import CHUNK_SIZE, StopReason, VoteKind
from tests.control.audit.eventful_run import LEFT, LEFT_BEHIND, LINEAGE, NAMES
from tests.control.audit.eventful_support import OTHER, change, found, with_call
from tests.control.audit.eventful_support import run as run
from tests.control.audit.honest_run import Chunks, Run
from tests.long_runs import long_cases

pytestmark = pytest.mark.integration

MERGED_ROUNDS = sorted([*LINEAGE, *LEFT_BEHIND])


def report_of(run: Run, round_: int) -> AuditedTrainingRound:
    return next(each for each in run.audit().rounds if each.round == round_)


# ---- the honest run


def test_honest_run_passes_and_every_merge_is_recomputed(run: Run) -> None:
    report = run.audit(source=run.everything())
    assert report.finding is None
    assert [each.round for each in report.rounds] == MERGED_ROUNDS
    assert [each.round for each in report.lineage] == LINEAGE
    assert {each.round: each.left_by for each in report.rounds if each.left_by is not None} == LEFT_BEHIND
    assert all(each.recomputed for each in report.rounds)
    parents = {each.round: each.parent_round for each in report.rounds}
    assert parents == {1: 0, 2: 1, 3: 2, 4: 3, 6: 2, 7: 6, 9: 2}
    last = list(report.lines())[-1]
    assert re.search(r"descends from the initial model \w+ through 3 aggregations", last)
    assert last.endswith("; 4 more were discarded by vote.")


def test_report_lists_votes_with_their_signers(run: Run) -> None:
    votes = run.audit().votes
    kinds = [VoteKind.EXPEL, VoteKind.ROLLBACK, VoteKind.STOP, VoteKind.REOPEN]
    assert [each.vote.kind for each in votes] == kinds
    assert [each.vote.ballot for each in votes] == [0, 1, 2, 3]
    assert [(each.round, len(each.signers), each.voters) for each in votes] == [
        (3, 3, 5),
        (5, 2, 3),
        (8, 2, 3),
        (8, 2, 3),
    ]
    assert votes[0].vote.target == run.address("dave")
    assert set(votes[0].signers) == {run.address(name) for name in ("alice", "bob", "erin")}
    told = report_to_json(run.audit())
    assert [each["kind"] for each in told["votes"]] == [kind.name for kind in kinds]
    assert told["votes"][0]["target"] == "0x" + run.address("dave").hex()
    assert told["votes"][1]["target"] is None
    assert [each["left_by"] for each in told["rounds"]] == [LEFT_BEHIND.get(round_) for round_ in MERGED_ROUNDS]
    lines = list(run.audit().lines())
    assert lines[2].startswith("vote 0 in round 3: expel 0x")
    assert "; discarded by vote 1" in lines[3]


def test_banned_update_is_excluded_from_the_merge(run: Run) -> None:
    each = report_of(run, 3)
    assert {update.address for update in each.inputs} == {run.address(name) for name in NAMES}
    (banned,) = [update for update in each.inputs if update.banned]
    assert (banned.address, banned.included) == (run.address("dave"), False)
    assert {update.address for update in report_of(run, 4).inputs} == {run.address(name) for name in LEFT}


def test_missing_updates_of_a_discarded_round_are_not_a_discrepancy(run: Run) -> None:
    source = run.everything()
    for update in report_of(run, 7).inputs:
        source = source.without(update.digest)
    report = run.audit(source=source)
    assert report.finding is None
    left = next(each for each in report.rounds if each.round == 7)
    assert left.content is not None
    assert not left.recomputed
    assert set(left.content.missing) == {run.address(name) for name in LEFT}


# ---- the six tampered cases, in the lineage and in discarded rounds


@pytest.mark.parametrize("round_", [2, 3, 6, 9])
def test_tampered_update_chunk_is_detected(run: Run, round_: int) -> None:
    good, update = run.everything(), report_of(run, round_).included[0]
    tampered = Chunks(good.leaf_lists, {**good.chunks, (update.digest, 1): bytes(CHUNK_SIZE)})
    finding = found(run, source=tampered)
    assert finding.round == round_
    assert finding.what.startswith(f"chunk 1 of the model update from 0x{update.address.hex()} ")


@pytest.mark.parametrize("round_", [2, 3, 6, 9])
def test_forged_signature_is_detected(run: Run, round_: int) -> None:
    forged = Key.from_seed("a stranger").sign(OTHER)

    def change_it(merged: Any) -> Any:
        return with_call(merged, signatures=((merged.call.signatures[0][0], forged), *merged.call.signatures[1:]))

    finding = found(run, change(run, Merged, change_it, round_))
    assert (finding.round, finding.what) == (round_, "contract event Merged")
    assert finding.found.startswith("NotAuthorised(0x")


@pytest.mark.parametrize("round_", [2, 3, 6, 9])
def test_altered_weight_is_detected(run: Run, round_: int) -> None:
    wrong = change(run, Updated, lambda each: replace(each, weight=11), round_)
    sealed = next(each for each in run.evidence.records if isinstance(each, Sealed) and each.round == round_)
    finding = found(run, wrong)
    assert (finding.round, finding.what, finding.found) == (
        round_,
        "field inputs of the contract event Sealed",
        "0x" + sealed.inputs.hex(),
    )


@pytest.mark.parametrize("round_", [2, 3, 6, 9])
def test_omitted_update_is_detected(run: Run, round_: int) -> None:
    updates = [each for each in run.evidence.records if isinstance(each, Updated) and each.round == round_]
    missing = next(each for each in updates if each.address != run.address("dave"))
    records = tuple(each for each in run.evidence.records if each is not missing)
    finding = found(run, replace(run.evidence, records=records))
    assert (finding.round, finding.found.partition("(")[0]) in {(round_, "NothingDue"), (round_, "TooFewVotes")}


@pytest.mark.parametrize("round_", [2, 3, 6, 9])
def test_altered_merged_cid_is_detected(run: Run, round_: int) -> None:
    def in_call(each: Any) -> Any:
        return with_call(each, merged=OTHER)

    for changed in (in_call, lambda each: in_call(replace(each, merged=OTHER))):
        finding = found(run, change(run, Merged, changed, round_))
        assert (finding.round, finding.what) == (round_, "contract event Merged")


def test_history_of_another_contract_is_detected(run: Run) -> None:
    other = replace(run.evidence, config=replace(run.evidence.config, manifest=OTHER))
    assert found(run, other).what == "manifest digest stored in the contract"
    twin = replace(run.evidence, view=replace(run.evidence.view, salt=OTHER))
    assert found(run, twin) == replace(found(run, twin), round=0, what="domain separator")


UNVERIFIED_FIELDS: dict[type, tuple[str, ...]] = {
    Updated: ("flags", "block_timestamp", "metric"),
    Reported: ("flags", "metric", "block_timestamp"),
    # The times of blocks, within what deadlines and memberships allow.
    Enrolled: ("block_timestamp",),
    Opened: ("block_timestamp",),
    Idled: ("block_timestamp",),
    Sealed: ("block_timestamp",),
    Left: ("block_timestamp",),
    Expelled: ("block_timestamp",),
    RolledBack: ("block_timestamp",),
    Reopened: ("block_timestamp",),
    Stopped: ("block_timestamp",),
}


@pytest.mark.parametrize("stride", [4, *long_cases([1])])
def test_every_field_of_every_record_is_checked(run: Run, stride: int) -> None:
    """Of each type of record, the last one and every `stride`th one are tampered with."""
    places_by_type: dict[type, list[int]] = {}
    for place, record in enumerate(run.evidence.records):
        places_by_type.setdefault(type(record), []).append(place)
    for place in {place for places in places_by_type.values() for place in (*places[::stride], places[-1])}:
        record = run.evidence.records[place]
        for name in (field.name for field in fields(record)):
            if name in UNVERIFIED_FIELDS.get(type(record), ()) or (name == "call" and not getattr(record, name)):
                continue
            value = getattr(record, name)
            other: Any = None
            if isinstance(value, bytes):
                other = OTHER[: len(value)]
            elif isinstance(value, StopReason):
                other = StopReason.TARGET
            elif isinstance(value, bool):
                other = not value
            elif isinstance(value, int):
                other = value + 1
            records = list(run.evidence.records)
            records[place] = replace(record, **{name: other})
            assert run.audit(replace(run.evidence, records=tuple(records))).finding is not None, (record, name)


def test_contract_state_must_match_replayed_events(run: Run) -> None:
    view = run.evidence.view
    for name in ("merged_rounds", "ballot", "active", "best_round", "max_rounds", "round"):
        wrong = replace(view, **{name: getattr(view, name) + 1})
        assert found(run, replace(run.evidence, view=wrong)).what.endswith("after replaying all events")
