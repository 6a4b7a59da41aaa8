"""The pending changes of a consortium's roster, and the rules by which a site proposes and signs them."""

import time
from dataclasses import dataclass
from typing import Any

from swarmp2p.common.locks import locked
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.hosting.invitation_ticket import address_set_fingerprint
from swarmp2p.studies.documents import MAX_ROSTER_LIFETIME, MAX_SITES, Roster, RosterChange, SiteId, address_of
from swarmp2p.studies.proposals.review import format_time
from swarmp2p.studies.roster.issued_tickets import IssuedConsortiumTicket
from swarmp2p.studies.store import DocumentStore

PROPOSAL_LIFETIME = 7 * SECONDS_PER_DAY
"""Seconds for which a proposed change can be approved."""
_LOCK_FILE = "roster.lock"


def key_fingerprint(site: SiteId) -> str:
    """Return the digits with which two people compare a site key by telephone."""
    return address_set_fingerprint(address_of(site))


@dataclass(frozen=True)
class PendingRoster:
    """An unexpired candidate for the next roster."""

    store: DocumentStore
    body: Roster
    proposer: SiteId

    @property
    def short_name(self) -> str:
        return f"roster-{self.body.number}"

    @property
    def full_name(self) -> str:
        """The name that distinguishes this candidate from others with the same number."""
        return f"{self.short_name}-{self.body.digest[:8]}"

    @property
    def added(self) -> dict[SiteId, str]:
        """The names of the new sites by key."""
        previous, local_names = self.store.rosters[self.body.number - 1].sites, self.store.site.local_names()
        return {
            site: escape_to_single_line(name or local_names.get(site, site[:10]))
            for site, name in sorted(self.body.sites.items())
            if site not in previous
        }

    @property
    def removed(self) -> dict[SiteId, str]:
        """The names of the sites that leave, by key."""
        previous, names = self.store.rosters[self.body.number - 1].sites, self.store.names()
        return {site: escape_to_single_line(names[site]) for site in sorted(previous) if site not in self.body.sites}

    @property
    def signers(self) -> set[SiteId]:
        return self.store.signers_of(self.body)

    @property
    def needs_review(self) -> bool:
        """Whether this site can still sign the candidate."""
        return self.store.site.id in self.store.roster.sites and signed_candidate(self.store) is None

    @property
    def description(self) -> str:
        """A phrase that says what changes, with the fingerprint of each key concerned."""
        added, removed = self.added, self.removed
        phrases = [
            f"replace the key of {name} (new fingerprint {key_fingerprint(site)})"
            if name in removed.values()
            else f"add {name} (fingerprint {key_fingerprint(site)})"
            for site, name in added.items()
        ]
        phrases += [
            f"remove {name} (fingerprint {key_fingerprint(site)})"
            for site, name in removed.items()
            if name not in added.values()
        ]
        return join_with_and(phrases)

    @property
    def summary(self) -> str:
        """A phrase that says what the candidate is waiting for."""
        if self.needs_review:
            return "needs your review"
        count = f"has {len(self.signers)} of {self.store.roster_quorum} required approvals"
        is_rival = signed_candidate(self.store) not in (None, self.body)
        return f"{count}, and this site has approved another change first" if is_rival else count


def former_and_current_sites(store: DocumentStore) -> set[SiteId]:
    """Return every key that has been in a roster. Such a key is never added again."""
    return {site for roster in store.rosters for site in roster.sites}


def find_site(store: DocumentStore, name: str) -> SiteId | None:
    """Return the site in the current roster that has this name or key, or None if there is none."""
    names = store.names()
    matches = [site for site in store.roster.sites if name.casefold() in (site, names[site].casefold())]
    if len(matches) > 1:
        raise ConfigError(f"Several sites are named {name!r}.", "Give them different names in swarm.names.toml.")
    return next(iter(matches), None)


def next_roster(store: DocumentStore, add: dict[SiteId, str], remove: SiteId | None, expires: int) -> Roster | None:
    """Apply a change to the current roster. Return None if it has been applied already or is no longer possible."""
    current = store.roster
    kept = {site: name for site, name in current.sites.items() if site != remove}
    is_name_taken = {name.casefold() for name in add.values() if name} & {name.casefold() for name in kept.values()}
    if remove not in (None, *current.sites) or add.keys() & former_and_current_sites(store) or is_name_taken:
        return None
    if not 1 <= len(sites := kept | add) <= MAX_SITES or sites == current.sites:
        return None
    return Roster(number=current.number + 1, previous=current.digest, sites=sites, expires=expires)


def _founding_candidates(store: DocumentStore) -> list[PendingRoster]:
    """Return the roster that admits all founding partners, once each has presented its ticket."""
    tickets = IssuedConsortiumTicket.load_all(store.site)
    holders = {item.holder: name for name, item in tickets.items() if item.holder}
    today = int(time.time()) // SECONDS_PER_DAY * SECONDS_PER_DAY  # The review's code stays the same for a day.
    body = next_roster(store, holders, None, today + PROPOSAL_LIFETIME)
    return [PendingRoster(store, body, store.site.id)] if body and len(holders) == len(tickets) else []


def pending_rosters(store: DocumentStore) -> list[PendingRoster]:
    """Return the candidates for the next roster. A change that lost to another is applied to the new roster."""
    if is_forming(store):
        return _founding_candidates(store)
    current, now, proposers = store.roster, time.time(), dict[str, tuple[Roster, SiteId]]()
    for proposal in sorted(store.find(RosterChange), key=lambda item: item.sort_key):
        change = proposal.body
        body = next_roster(store, {change.add: change.name} if change.add else {}, change.remove, change.expires)
        if body is not None and proposal.author in current.sites:
            proposers.setdefault(body.digest, (body, proposal.author))
    former = former_and_current_sites(store) - current.sites.keys()
    for vote in sorted(store.find(Roster), key=lambda item: item.sort_key):
        sites = vote.body.sites
        renames = any(sites.get(site, name) != name for site, name in current.sites.items())
        is_change = sites != current.sites and not renames and not former & sites.keys()
        if vote.body.previous == current.digest and is_change:
            proposers.setdefault(vote.body.digest, (vote.body, vote.author))
    return [
        PendingRoster(store, *item) for item in proposers.values() if now < item[0].expires <= now + MAX_ROSTER_LIFETIME
    ]


def name_pending_rosters(store: DocumentStore) -> dict[str, PendingRoster]:
    """Return the candidates by the names under which the inbox lists them."""
    pending = pending_rosters(store)
    return {item.short_name if len(pending) == 1 else item.full_name: item for item in pending}


def describe_roster_changes(store: DocumentStore) -> list[dict[str, Any]]:
    """Describe the pending changes as JSON."""
    return [
        {
            "name": name,
            "proposer": store.names()[item.proposer],
            "description": item.description,
            "needs_review": item.needs_review,
            "summary": item.summary,
        }
        for name, item in name_pending_rosters(store).items()
    ]


def signed_candidate(store: DocumentStore) -> Roster | None:
    """Return the unexpired candidate for the next roster that this site has signed, if there is one."""
    own = (item.body for item in store.find(Roster) if item.author == store.site.id)
    return next((body for body in own if body.number > store.roster.number and body.expires > time.time()), None)


def require_signable(store: DocumentStore, body: Roster) -> None:
    """Raise `ConfigError` unless this site may sign `body`. It signs only one unexpired roster per number."""
    require_admitted(store)
    is_revoked = is_forming(store) and all(body.sites != item.body.sites for item in _founding_candidates(store))
    if is_revoked or body.previous != store.roster.digest or body.expires <= time.time():
        raise ConfigError(
            "The proposal has expired or the roster has changed in the meantime, so nothing was signed.",
            "List the current proposals with `swarmp2p study`.",
        )
    if (signed := signed_candidate(store)) not in (None, body):
        assert signed is not None
        raise ConfigError(
            f"This site has already approved another change to the list of sites (roster {body.number}).",
            f"Approve the new change after the earlier one has taken effect, or after the earlier one expires "
            f"on {format_time(signed.expires)}.",
        )


def is_forming(store: DocumentStore) -> bool:
    """Return whether this site is the founder of a consortium that has not admitted any partner yet."""
    return not store.site.has_first_swarm and store.roster.number == 0 and store.site.id in store.roster.sites


def describe_admission(store: DocumentStore) -> str:
    """Complete the phrase "admission, which …" for a site that has presented a ticket."""
    if not store.site.has_first_swarm and store.roster.number == 0:
        return "the founder approves once all partners have accepted their tickets"
    return f"{store.roster_quorum} of the consortium's sites must approve"


def require_admitted(store: DocumentStore) -> None:
    """Raise `ConfigError` unless this site is in the current roster."""
    if store.site.id not in store.roster.sites:
        raise ConfigError(
            "This site is not in the consortium's roster.",
            "Keep `swarmp2p serve` running until the other sites have admitted it, or ask one of them for a ticket.",
        )


def sign_roster(store: DocumentStore, body: Roster) -> None:
    """Sign a candidate for the next roster. Raise `ConfigError` if this site may not."""
    store.site.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    with locked(store.site.state_dir / _LOCK_FILE):  # The service and a command must not sign different ones.
        store.refresh()
        if body not in store.rosters:
            require_signable(store, body)
            store.publish(body)


def propose_removal(store: DocumentStore, name: str) -> RosterChange:
    """Propose that the site `name` leaves the roster. This does not approve the proposal."""
    require_admitted(store)
    if (site := find_site(store, name)) is None:
        names = ", ".join(sorted(store.names()[other] for other in store.roster.sites))
        raise ConfigError(f"The consortium has no site named {name!r}.", f"Choose from: {names}.")
    if len(store.roster.sites) == 1:
        raise ConfigError("The last site of a consortium cannot be removed.", "Stop `swarmp2p serve` instead.")
    if any([*item.removed] == [site] and not item.added for item in pending_rosters(store)):
        raise ConfigError(f"The removal of {name} has already been proposed.", "Find it with `swarmp2p study`.")
    change = RosterChange(name=site, add=None, remove=site, expires=int(time.time()) + PROPOSAL_LIFETIME)
    return store.publish(change).body
