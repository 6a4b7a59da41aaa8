"""The check that a member's privacy ledgers cover its training under earlier keys and in earlier experiments.

The roster supplies the counts, because it outlives homes and chains. Keys with the same name are taken to have the same
data. The learner itself checks its present key in the present swarm (see `PrivateLearner.belongs_to`).
"""

import json
from collections.abc import Mapping
from dataclasses import asdict

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.ml.privacy.budget import PrivacyBudget, resolve_privacy_budget
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


def find_recorded_budget(learner: LearnerCapabilities, manifest: Manifest) -> PrivacyBudget | None:
    """Return the budget that a learner spends in a swarm, if it has one with a ledger."""
    budget = learner.privacy_budget
    has_ledger = isinstance(budget, PrivacyBudget) and budget.data is not None
    return resolve_privacy_budget(budget, manifest.epsilon) if has_ledger else None


def require_earlier_spending_recorded(
    learner: LearnerCapabilities,
    manifest: Manifest,
    roster: Roster,
    me: Address,
    on_chain: Mapping[Address, int] | None = None,
) -> None:
    """Raise `ConfigError` if the ledgers lack private updates of this member. This call blocks.

    `on_chain` has the exact numbers of updates that its earlier keys have submitted to the present swarm.
    """
    budget = find_recorded_budget(learner, manifest)
    keys = {me, *roster.namesakes(me)}
    submitted = {(contract, key): count for (contract, key), count in roster.private_updates.items() if key in keys}
    submitted |= {(manifest.contract, key): count for key, count in (on_chain or {}).items() if count}
    submitted.pop((manifest.contract, me), None)
    if budget is None or not submitted:
        return
    ledger = Ledger(str(budget.data), budget.folder)
    missing = []
    for (contract, key), count in sorted(submitted.items()):
        owner = f"0x{contract.hex()}", f"0x{key.hex()}"
        if (updates := count - ledger.count_updates(*owner)) > 0:
            missing.append(LedgerEntry(1, 1, 0, *owner, updates=updates))
    if missing:
        lines = "\n".join(json.dumps(asdict(entry)) for entry in missing)
        raise ConfigError(
            f"The privacy ledgers in {ledger.path.parent} lack at least {sum(entry.updates for entry in missing)} of "
            f"the updates that {roster.names.get(me, 'this member')} has submitted with an earlier key or in another "
            "experiment. Training on the same data could exceed its privacy budget.",
            "Restore the latest ledger files, or see docs/guides/training/privacy.md if they are lost. If none of this "
            f"data was used for those updates, declare that it is new by adding the following to {ledger.path}:\n{lines}",
        )
