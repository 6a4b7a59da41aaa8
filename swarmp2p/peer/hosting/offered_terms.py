"""The swarm settings that a ticket's sender offers, adapted to the machine that received them."""

import logging
from dataclasses import replace
from functools import lru_cache

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.common.urls import is_localhost_link_local_or_multicast, redact_url, url_contains_secret
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.config import MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS, PeerSettings, with_swarm_facts
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket

_log = logging.getLogger(__name__)

CONTACT_INVITER_HINT = "Nothing was signed. Report this to the person who sent you the invitation ticket."
OFFERED_TERMS_NAME = "The inviter's swarm manifest"
"""The name of the offered settings in error messages."""
SATELLITE_ROUND_TRIP = 2.5
"""The round-trip time in seconds that an inviter may state for any swarm."""


class OfferedTermsParser:
    """A parser of the inviter's swarm settings, which drops whatever the inviter must not decide for this machine.

    Args:
        ticket: The invitation ticket that this machine holds.
        rpc: The RPC endpoints of the blockchain nodes that this machine's operator has chosen.
    """

    def __init__(self, ticket: InvitationTicket, rpc: tuple[str, ...] = ()) -> None:
        self._ticket, self._rpc = ticket, rpc
        self._ignored: set[str] = set()

    def parse(self, text: str) -> Manifest:
        """Parse the settings without their paths and private choices, and add the inviter as a route to the blockchain."""
        terms = parse_manifest(text, OFFERED_TERMS_NAME)
        nodes = dict.fromkeys([*self._rpc, *filter(self._may_contact, terms.rpc), *self._ticket.multiaddrs])
        return replace(
            terms, rpc=(*nodes,)[:16], bootstrap=(*filter(self._may_contact, terms.bootstrap),),
            settings=offered_facts(terms), purpose_file=None, data_file=None, program_folder=None,
        )  # fmt: skip

    def _may_contact(self, address: str) -> bool:
        """Return whether the node may connect to a network address in the inviter's swarm configuration, and log a
        warning once if not.

        The inviter must not be able to point the node at this machine, or to hide a host from the document that the
        user approves. Where the invitation ticket itself leads to this machine, as in a trial, other members' ports on
        it are allowed.
        """
        is_trial = address.startswith("/") and all(map(is_localhost_link_local_or_multicast, self._ticket.multiaddrs))
        is_hidden = not (address.isascii() and address.isprintable()) or (
            "://" in address and url_contains_secret(address)
        )
        if address in self._rpc or (not is_hidden and (is_trial or not is_localhost_link_local_or_multicast(address))):
            return True
        if address not in self._ignored:
            self._ignored.add(address)
            _log.warning(
                "Ignoring the address %s in the inviter's swarm manifest, because the address points to this "
                "machine or may contain credentials or misleading characters. To use a blockchain node at that "
                "address, pass the address with --rpc.",
                escape_to_single_line(redact_url(address)[:200]),
            )
        return False


def offered_facts(terms: Manifest) -> PeerSettings:
    """Return the default local settings, with the facts about the whole swarm that another site's `terms` state.

    The round-trip time is not signed, and lengthens this machine's timeouts. It therefore counts only up to the time
    that the signed `merge_timeout` allows for, or up to that of a slow satellite link.
    """
    facts = with_swarm_facts(PeerSettings(), terms.settings)
    limit = max(SATELLITE_ROUND_TRIP, terms.merge_timeout / MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS["merge_timeout"])
    if facts.round_trip <= limit:
        return facts
    _warn_of_limited_round_trip(facts.round_trip, limit)
    return replace(facts, round_trip=limit)


@lru_cache(maxsize=1)  # An offer is parsed at every step of joining.
def _warn_of_limited_round_trip(offered: float, limit: float) -> None:
    _log.warning(
        "The inviter states `round_trip` = %g, which the swarm's `merge_timeout` does not allow for, so this member "
        "uses %.3g. You can change that under [local] in swarm.toml.",
        offered,
        limit,
    )


def require_swarm_on_chain(terms: Manifest, genesis: Genesis) -> None:
    """Raise `ConfigError` unless an offered swarm and the offered chain with validators belong together."""
    if genesis.founder not in terms.founders or (terms.founded and terms.chain_id != genesis.chain_id):
        raise ConfigError(
            "The swarm is not on the blockchain that the inviter asks this site to run.", CONTACT_INVITER_HINT
        )
