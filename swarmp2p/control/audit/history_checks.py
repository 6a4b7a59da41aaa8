"""Pure checks of a swarm's chain history against the protocol (docs/reference/protocol.md, sections 1 to 5 and 7).

The contract's results are not trusted. Its rules are applied again, call by call, to the transactions and to the
members' signatures, which cover each round's inputs, exclusions, slices and merged model.
"""

from dataclasses import fields

from swarmp2p.common.identity import keccak256
from swarmp2p.common.paged import PagedDict
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.audit.replay import ContractEventReplay
from swarmp2p.control.audit.report import (
    AuditReport,
    format_value_for_display,
    raise_discrepancy,
    raise_discrepancy_if_unequal,
)
from swarmp2p.control.audit.transaction_checks import check_signed_calls
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.contract_events import Merged, Opened
from swarmp2p.core.eip712 import Domain, domain_separator
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import cid_text


def audit_on_chain_history(evidence: SwarmStateAndHistory, manifest: Manifest) -> AuditReport:
    """Verify from the on-chain history that the swarm's latest model descends from its initial model through
    aggregation rounds and votes that enough members signed.

    The audit stops at the first discrepancy, which becomes the report's `finding`.
    """
    report = AuditReport(
        evidence.chain_id,
        evidence.contract,
        manifest.digest,
        manifest.genesis,
        evidence.view.head,
        manifest.size,
        evidence.config.update_size,
    )
    with report.capture_finding():
        _check_contract_matches_manifest(evidence, manifest)
        _check_model_lineage(evidence)
        ContractEventReplay(evidence, report).run()
        if evidence.signed_calls is not None:
            check_signed_calls(evidence.records, evidence.signed_calls, report)
    return report


def _check_contract_matches_manifest(evidence: SwarmStateAndHistory, manifest: Manifest) -> None:
    config = evidence.config
    raise_discrepancy_if_unequal(0, "chain", manifest.chain_id, evidence.chain_id)
    raise_discrepancy_if_unequal(0, "contract", manifest.contract, evidence.contract)
    raise_discrepancy_if_unequal(0, "manifest digest stored in the contract", manifest.digest, config.manifest)
    raise_discrepancy_if_unequal(
        0, "initial model stored in the contract", str(manifest.genesis_cid), cid_text(config.genesis, config.size)
    )
    manifest_config = manifest.config()
    for field in fields(manifest_config):
        expected, actual = getattr(manifest_config, field.name), getattr(config, field.name)
        if field.name == "founders":
            expected, actual = (
                [format_value_for_display(founder) for founder in expected],
                [format_value_for_display(founder) for founder in actual],
            )
        raise_discrepancy_if_unequal(0, f"{field.name} in the contract's configuration", expected, actual)
    domain = Domain(evidence.chain_id, evidence.contract, evidence.view.salt)
    raise_discrepancy_if_unequal(0, "domain separator", domain_separator(domain, keccak256), evidence.domain)


def _check_model_lineage(evidence: SwarmStateAndHistory) -> None:
    """Check that following each model's parent, as recorded in the contract, leads from the latest merged model back to
    the initial model.
    """
    view, size = evidence.view, evidence.config.size
    opened: PagedDict[Digest] = PagedDict(is_frozen=True)
    merged: PagedDict[Digest] = PagedDict(is_frozen=True)
    for record in evidence.records:
        if isinstance(record, Opened):
            opened[record.round] = record.head
        elif isinstance(record, Merged):
            merged[record.round] = record.merged
    round_, digest = view.head_round, view.head
    while round_:
        result = evidence.results.get(round_)
        if result is None:
            raise_discrepancy(round_, "round result stored in the contract", cid_text(digest, size), "none")
        raise_discrepancy_if_unequal(
            round_, "aggregated model stored in the contract", cid_text(digest, size), cid_text(result.merged, size)
        )
        if result.parent_round >= round_:
            raise_discrepancy(round_, "parent round", f"a round before {round_}", result.parent_round)
        if round_ not in opened:
            raise_discrepancy(round_, "contract event Opened", "one", "none")
        round_, digest = result.parent_round, opened[round_]
    raise_discrepancy_if_unequal(
        0,
        "initial model from which the latest global model descends",
        cid_text(evidence.config.genesis, size),
        cid_text(digest, size),
    )
    if round_ := min((each for each in evidence.results if each not in merged), default=0):
        raise_discrepancy(round_, "contract event Merged", "one", "none")
