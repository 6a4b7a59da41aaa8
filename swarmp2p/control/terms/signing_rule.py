"""Whose signatures a fact in the roster needs.

The first of the terms' founders is the *host*: it answers tickets and deploys contracts. The others are *co-founders*.
Each entry of the roster has one signature, so merging two copies stays their union, and facts are of three kinds:

* A *decision* admits, renews, revokes, orders, releases, deletes, changes a limit or offers a seat. It counts once as many
  founders have signed it as the contract requires on an invitation. Until then, it is pending, and has no effect at all.
* A co-founder's signature on terms or on an invitation counts if it comes from that co-founder.
* Any other fact is a *record* of the host, such as the end of an order, a pause or a handover. It grants nothing.

For example, with the founders A, B and C and a quorum of two, A's `Revocation` of a member changes nothing. Once B has
signed the same fact, each copy with both entries refuses that member, whichever of them arrived first.

A fact that counts never stops counting, so the signatures of a founder stay valid after it has been revoked. That is safe
because the terms choose a quorum above the number of dishonest members. The next contract leaves such a founder out, and
the others first sign all decisions that count. Its terms keep the host and the quorum, and all its founders must sign them.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Self

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster_facts import Entry, Fact, InvitationSignature
from swarmp2p.core.errors import InvitationRefused
from swarmp2p.core.types import Address


@dataclass(frozen=True, slots=True)
class SigningRule:
    """The co-founders, and the number of founders that must sign a decision. The default is a sole founder's rule."""

    cofounders: tuple[Address, ...] = ()
    quorum: int = 1

    @classmethod
    def of(cls, terms: Manifest) -> Self:
        return cls(terms.founders[1:], terms.k_invite)

    def allows(self, entry: Entry) -> bool:
        """Return whether an entry's signer may sign its kind of fact."""
        fact = entry.fact
        if entry.cofounder and entry.cofounder not in self.cofounders:
            return False
        if isinstance(fact, InvitationSignature):
            return fact.founder == entry.cofounder != b""
        return fact.is_decision or not entry.cofounder

    def count_needed_signatures(self, fact: Fact) -> int:
        return self.quorum if fact.is_decision else 1

    def require_kept_by(self, successor: Manifest, revoked: Collection[Address]) -> None:
        """Raise `InvitationRefused` unless the host's next swarm has this rule, less any `revoked` co-founders."""
        rule = self.of(successor)
        remaining = {*self.cofounders}.difference(revoked)
        if rule.quorum != self.quorum or not remaining <= {*rule.cofounders} <= {*self.cofounders}:
            raise InvitationRefused(
                "The founder's next swarm has other founders, or needs another number of their signatures.",
                "Only a new swarm, with new tickets and home directories, can change that.",
            )
