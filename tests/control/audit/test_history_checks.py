"""The audit of on-chain history passes an honest run and detects tampering."""

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.common.json_output import iter_json
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.audit.report import AuditDiscrepancy, report_to_json
from swarmp2p.core.contract_events import Enrolled, FinalizeCall, Merged, Opened, Sealed, SwarmContractEvent, Updated
from swarmp2p.core.types import iter_bits
from swarmp2p.dataplane.content.unixfs import cid
from tests.control.audit.honest_run import ROUNDS, Run, honest_run

OTHER = b"\x0d" * 32


@pytest.fixture(scope="module")
def run() -> Run:
    return honest_run("alice", "bob")


def change(
    run: Run, kind: type[SwarmContractEvent], changed: Callable[[Any], SwarmContractEvent | None], round_: int = 2
) -> SwarmStateAndHistory:
    """The evidence with the first record of this kind and round changed, or left out."""
    records = list(run.evidence.records)
    place = next(i for i, each in enumerate(records) if isinstance(each, kind) and getattr(each, "round", 2) == round_)
    new = changed(records[place])
    records[place : place + 1] = [] if new is None else [new]
    return replace(run.evidence, records=tuple(records))


def change_call(run: Run, **fields: Any) -> SwarmStateAndHistory:
    """The evidence with another finalize transaction of round 2."""
    return change(run, Merged, lambda merged: replace(merged, call=replace(merged.call, **fields)))


def discrepancy_in(run: Run, evidence: SwarmStateAndHistory) -> AuditDiscrepancy:
    report = run.audit(evidence)
    assert report.finding is not None
    assert len(report.rounds) <= max(0, report.finding.round - 1)
    return report.finding


def refused(event: str, error: str) -> AuditDiscrepancy:
    """The discrepancy for an event in round 2 that no valid call could have emitted."""
    return AuditDiscrepancy(2, f"contract event {event}", "a call that the contract's rules allow", error)


def call_of(run: Run, round_: int = 2) -> FinalizeCall:
    record = next(each for each in run.evidence.records if isinstance(each, Merged) and each.round == round_)
    assert record.call is not None
    return record.call


def update_of(run: Run, round_: int = 2) -> Updated:
    return next(each for each in run.evidence.records if isinstance(each, Updated) and each.round == round_)


def text(run: Run, digest: bytes) -> str:
    return str(cid(digest, run.manifest.size))


@pytest.mark.integration
def test_honest_run_passes(run: Run) -> None:
    report = run.audit()
    assert report.finding is None
    assert [each.round for each in report.rounds] == [1, 2, 3]
    members = {run.address("alice"), run.address("bob")}
    parent = run.manifest.genesis
    for each in report.rounds:
        assert {update.address for update in each.included} == members
        assert {update.weight for update in each.inputs} == {10}
        assert set(each.signers) == members
        assert each.parent == parent
        parent = each.merged
    assert parent == report.head == run.evidence.view.head


def test_the_report_names_lineage_members_weights_signers_and_cids(run: Run) -> None:
    report = json.loads("".join(iter_json(report_to_json(run.audit()))))
    assert report["fits"]
    assert report["finding"] is None
    assert report["manifest"] == str(run.manifest.cid)
    assert report["contract"] == "0x" + run.manifest.contract.hex()
    assert report["genesis"] == str(run.manifest.genesis_cid) == report["rounds"][0]["parent"]
    assert report["head"] == report["rounds"][-1]["merged"]
    for before, after in zip(report["rounds"], report["rounds"][1:], strict=False):
        assert (after["parent_round"], after["parent"]) == (before["round"], before["merged"])
    names = {"0x" + run.address(name).hex() for name in ("alice", "bob")}
    for each in report["rounds"]:
        assert {update["address"] for update in each["inputs"]} == set(each["signers"]) == names
        assert all(update["weight"] == 10 and update["included"] for update in each["inputs"])
        assert each["content"] is None


def test_history_of_another_contract_is_detected(run: Run) -> None:
    config = replace(run.evidence.config, manifest=OTHER, genesis=OTHER)
    assert discrepancy_in(run, replace(run.evidence, config=config)) == AuditDiscrepancy(
        0, "manifest digest stored in the contract", "0x" + run.manifest.digest.hex(), "0x" + OTHER.hex()
    )
    config = replace(run.evidence.config, genesis=OTHER)
    finding = discrepancy_in(run, replace(run.evidence, config=config))
    assert finding == AuditDiscrepancy(
        0, "initial model stored in the contract", str(run.manifest.genesis_cid), text(run, OTHER)
    )
    config = replace(run.evidence.config, f=0)
    assert discrepancy_in(run, replace(run.evidence, config=config)) == AuditDiscrepancy(
        0, "f in the contract's configuration", "1", "0"
    )
    assert discrepancy_in(run, replace(run.evidence, domain=OTHER)).what == "domain separator"


def test_history_of_a_deployment_with_another_salt_is_detected(run: Run) -> None:
    """The same manifest, members and updates, but another salt: no signature is valid there."""
    twin = replace(run.evidence, view=replace(run.evidence.view, salt=OTHER))
    assert discrepancy_in(run, twin).what == "domain separator"


def test_altered_weight_is_detected(run: Run) -> None:
    update = update_of(run)
    who = "0x" + update.address.hex()
    wrong = change(run, Updated, lambda each: replace(each, weight=11))
    assert discrepancy_in(run, wrong).what == "field inputs of the contract event Sealed"
    huge = change(run, Updated, lambda each: replace(each, weight=2**40))
    assert discrepancy_in(run, huge) == refused(f"Updated for {who}", "BadWeight()")


def test_omitted_update_is_detected(run: Run) -> None:
    assert discrepancy_in(run, change(run, Updated, lambda _: None)) == refused("Sealed", "NothingDue()")


def test_substituted_update_is_detected(run: Run) -> None:
    wrong = change(run, Updated, lambda each: replace(each, digest=OTHER))
    assert discrepancy_in(run, wrong).what == "field inputs of the contract event Sealed"
    foreign, who = b"\x01" * 20, "0x" + "01" * 20
    wrong = change(run, Updated, lambda each: replace(each, address=foreign))
    assert discrepancy_in(run, wrong) == refused(f"Updated for {who}", "NotAMember()")


def test_forged_signature_is_detected(run: Run) -> None:
    call = call_of(run)
    (mask, _), *rest = call.signatures
    for forged in (Key.from_seed("a stranger").sign(OTHER), bytes(65), call_of(run, 1).signatures[0][1]):
        finding = discrepancy_in(run, change_call(run, signatures=((mask, forged), *rest)))
        assert finding == refused("Merged", finding.found)
        assert finding.found.startswith("NotAuthorised(0x")


def test_duplicate_or_missing_signature_is_detected(run: Run) -> None:
    first, second = call_of(run).signatures
    assert discrepancy_in(run, change_call(run, signatures=(first, first))).found.startswith("DuplicateSigner(0x")
    assert discrepancy_in(run, change_call(run, signatures=(second,))) == refused("Merged", "NotCovered()")


def test_expired_signer_or_altered_merge_time_is_detected(run: Run) -> None:
    late = change(run, Merged, lambda merged: replace(merged, block_timestamp=2**40))
    assert discrepancy_in(run, late).found.startswith("NotAuthorised(0x")
    soon = change(run, Merged, lambda merged: replace(merged, block_timestamp=merged.block_timestamp + 1))
    assert discrepancy_in(run, soon).what == "field timestamp of the round result stored in the contract"


def test_altered_merged_cid_is_detected(run: Run) -> None:
    right = text(run, call_of(run).merged)
    event = change(run, Merged, lambda merged: replace(merged, merged=OTHER))
    assert discrepancy_in(run, event) == AuditDiscrepancy(
        2, "field merged of the contract event Merged", right, text(run, OTHER)
    )
    assert discrepancy_in(run, change_call(run, merged=OTHER)).found.startswith("NotAuthorised(0x")
    results = dict(run.evidence.results)
    results[2] = replace(results[2], merged=OTHER)
    finding = discrepancy_in(run, replace(run.evidence, results=results))
    assert finding == AuditDiscrepancy(2, "aggregated model stored in the contract", right, text(run, OTHER))
    # If it is altered consistently everywhere, the signatures expose it.
    everywhere = change(
        run, Merged, lambda merged: replace(merged, merged=OTHER, call=replace(merged.call, merged=OTHER))
    )
    everywhere = replace(everywhere, results=results)
    records = [replace(r, head=OTHER) if isinstance(r, Opened) and r.round == 3 else r for r in everywhere.records]
    assert discrepancy_in(run, replace(everywhere, records=tuple(records))).found.startswith("NotAuthorised(0x")


def test_altered_head_is_detected(run: Run) -> None:
    view = replace(run.evidence.view, head=OTHER)
    finding = discrepancy_in(run, replace(run.evidence, view=view))
    assert (finding.round, finding.what, finding.expected) == (
        ROUNDS,
        "aggregated model stored in the contract",
        text(run, OTHER),
    )
    view = replace(run.evidence.view, best=OTHER)
    assert run.audit(replace(run.evidence, view=view)).finding is not None


def test_altered_parent_is_detected(run: Run) -> None:
    results = dict(run.evidence.results)
    results[3] = replace(results[3], parent_round=1)
    finding = discrepancy_in(run, replace(run.evidence, results=results))
    assert (finding.round, finding.what) == (1, "aggregated model stored in the contract")
    results[3] = replace(results[3], parent_round=3)
    finding = discrepancy_in(run, replace(run.evidence, results=results))
    assert (finding.round, finding.what) == (3, "parent round")
    opened = change(run, Opened, lambda each: replace(each, head=OTHER), round_=1)
    assert discrepancy_in(run, opened) == AuditDiscrepancy(
        0, "initial model from which the latest global model descends", str(run.manifest.genesis_cid), text(run, OTHER)
    )


def test_altered_exclusions_are_detected(run: Run) -> None:
    finding = discrepancy_in(run, change(run, Merged, lambda merged: replace(merged, excluded=1)))
    assert (finding.what, finding.expected, finding.found) == (
        "field excluded of the contract event Merged",
        "[]",
        "[0]",
    )
    assert discrepancy_in(run, change_call(run, excluded=1)).found.startswith("NotAuthorised(0x")
    assert discrepancy_in(run, change_call(run, excluded=1 << 9)) == refused("Merged", "NotOnRoster()")


def test_altered_or_omitted_seal_is_detected(run: Run) -> None:
    for name, value in (("inputs", OTHER), ("k", 1), ("roster", 1)):
        wrong = change(run, Sealed, lambda sealed, name=name, value=value: replace(sealed, **{name: value}))  # type: ignore[misc]
        assert discrepancy_in(run, wrong).what == f"field {name} of the contract event Sealed"
    assert discrepancy_in(run, change(run, Sealed, lambda _: None)) == AuditDiscrepancy(
        2, "contract event Sealed", "one", "contract event Merged"
    )


def test_a_merge_through_another_contract_cannot_be_checked(run: Run) -> None:
    finding = discrepancy_in(run, change(run, Merged, lambda merged: replace(merged, call=None)))
    assert finding.what == "transaction that finalized the round"


def test_updates_from_unenrolled_accounts_are_detected(run: Run) -> None:
    records = [each for each in run.evidence.records if not isinstance(each, Enrolled)]
    finding = discrepancy_in(run, replace(run.evidence, records=tuple(records)))
    assert finding.round == 1
    assert finding.found == "NotAMember()"


def test_every_field_of_every_record_is_checked(run: Run) -> None:
    """Nothing in the events or transactions of a merged round can be changed without being noticed."""
    for place, record in enumerate(run.evidence.records):
        # Stop and report events do not affect the lineage.
        if not isinstance(record, Opened | Updated | Sealed | Merged) or record.round > ROUNDS:
            continue
        for name in record.__dataclass_fields__:
            value = getattr(record, name)
            if name in ("call", "block_timestamp", "flags", "metric"):
                continue
            changed: dict[str, Any] = {name: OTHER[: len(value)] if isinstance(value, bytes) else value + 1}
            records = list(run.evidence.records)
            records[place] = replace(record, **changed)
            report = run.audit(replace(run.evidence, records=tuple(records)))
            assert report.finding is not None, (record, name)


def test_included_members_follow_from_roster_and_exclusions(run: Run) -> None:
    assert list(iter_bits(run.evidence.results[2].included)) == [0, 1]
    results = dict(run.evidence.results)
    results[2] = replace(results[2], included=1)
    finding = discrepancy_in(run, replace(run.evidence, results=results))
    assert (finding.what, finding.expected, finding.found) == (
        "field included of the round result stored in the contract",
        "[0, 1]",
        "[0]",
    )
