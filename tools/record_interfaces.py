"""Record the commands, JSON keys, event names and routes of a release: `python tools/record_interfaces.py COMMIT`.

The result is `tests/released/interfaces_COMMIT.json`, which `tests/released/test_interfaces.py` compares with the current
code. `tests/released/interfaces.py` explains what a record contains and what it misses. The commands of the commit are
imported in this environment. If they need packages that have since been dropped, install those in a separate directory
and add that directory to `PYTHONPATH`.
"""

import json
import sys
from pathlib import Path

from revisions import RELEASED, checkout, run_script

_SERIALIZED_SINCE_0_6 = (
    "RoundContribution.bytes_served Status.doing LedgerEntry.noise AuditDiscrepancy.expected CheckResult.mends "
    "RelayStats.copied IssuedTicket.secret IssuedInvitationTicket.days MembershipOffer.terms "
    "NodeSettings.partners DisplayTable.title EstimateWithConfidenceInterval.low SimulatedRound.number "
    "SharedAnalysisSettings.analysis ModelInfo.one_vs_rest FixedPointLayer.bias FixedPointNetwork.layers "
    "FixedPointHmm.emission LocalApproval.dataset StudyRunSettings.params RunRow.by_site SettingRow.sd "
    "Comparison.maximize _Plan.steps_left CalibrationPoint.risk_from IssuedConsortiumTicket.replaces "
    "RoundLog.repeats TrainingScriptChange.cid ConfusionCounts.true_positives ChainHealth.spare Round.leaders "
    "BestModel.cid Result.reason Event.kind ExportedModel.has_stopped _Checkpoint.block RoundTimes.transferring "
    "StandingResponse.standing Contribution.merge_share PretrainedLayout.is_peft_model LinePosition.salt "
    "StandingRequest.observer HistoryRequest.roster_digest HistoryResponse.is_outdated _Progress.tally "
    "MergeTally.owners MemberTally.key ModelComparison.worse OpenQuestion.partners WaitReport.is_problem "
)
SERIALIZED_CLASSES = {
    "116b3d5b": _SERIALIZED_SINCE_0_6,
    "6df330c9": _SERIALIZED_SINCE_0_6 + "IndexedRelease.rule ProtocolRefusal.protocol DevicePass.ticket",
}
"""The dataclasses and named tuples that each release writes by field name, as they were called in that release.

A syntax tree does not show the type of the argument of `asdict`, so these are listed by hand. Each entry is the name of a
class and one of its fields, because class names are not unique.
"""


def record(commit: str) -> Path:
    """Write the record of `commit`, and return the path of the file."""
    with checkout(commit) as tree:
        output = run_script(RELEASED / "interfaces.py", tree, json.dumps(SERIALIZED_CLASSES[commit].split()))
    path = RELEASED / f"interfaces_{commit}.json"
    path.write_text(json.dumps(json.loads(output), indent=1, sort_keys=True) + "\n", encoding="utf-8")
    return path


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("Name one commit: python tools/record_interfaces.py COMMIT")
    if sys.argv[1] not in SERIALIZED_CLASSES:
        sys.exit(
            f"SERIALIZED_CLASSES in {__file__} has no entry for {sys.argv[1]}. "
            "Add the classes that this commit writes with asdict, _asdict or fields."
        )
    print(record(sys.argv[1]))
