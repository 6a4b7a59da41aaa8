"""Which models a swarm has accepted, as far as its members can prove that without the chain.

The contract accepts a merge that f + 1 members have signed. There are two proofs of the same strength:

* A member's record, which passes the audit. It has the founder's invitations, and the signatures on each merge and vote.
* The word of f + 1 members, and at least two, that they received a model as the latest one. Records end a little earlier.

One member can cut its record short, or pad it with its own transactions. Records are therefore compared only by their
merges and votes, which nobody can add alone.
"""

from collections import defaultdict
from collections.abc import Iterable

from swarmp2p.control.audit.record import Record
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.types import Digest
from swarmp2p.peer.files.saved_models import Merge


def measure_record(record: Record | None) -> tuple[int, int]:
    return (-1, 0) if record is None else (record.history.view.merged_rounds, record.history.view.ballot)


def list_accepted_models(terms: Manifest, record: Record | None, claims: Iterable[Merge]) -> list[Merge]:
    """Return the proven models that no known vote has discarded, newest first.

    Args:
        terms: The swarm's manifest.
        record: The longest verified record.
        claims: The latest model of each member, one for each.
    """
    recorded = []
    known = {terms.genesis}
    if record is not None:
        counts = {item.round: count for count, item in enumerate(record.audit.rounds, 1)}
        recorded = [Merge(item.round, counts[item.round], item.merged) for item in reversed(record.audit.lineage)]
        recorded.append(Merge(0, 0, terms.genesis))
        recorded[0] = recorded[0]._replace(merges=len(counts))  # Discarded merges count toward the limit.
        known |= {item.merged for item in record.audit.rounds}
    witnesses: dict[tuple[int, Digest], list[int]] = defaultdict(list)
    for claim in claims:
        if claim.digest and claim.digest not in known and claim.merges > measure_record(record)[0]:
            witnesses[claim.round, claim.digest].append(claim.merges)
    needed = max(2, terms.f + 1)
    witnessed = [
        Merge(round_, sorted(merges)[-needed], digest)
        for (round_, digest), merges in witnesses.items()
        if len(merges) >= needed
    ]
    return [*sorted(witnessed, key=lambda merge: (merge.merges, merge.round), reverse=True), *recorded]
