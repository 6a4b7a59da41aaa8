"""The state of a site's node in words, with the cause of each problem that the node can see."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from statistics import median

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.health import LOST_CHAIN_GUIDE, ChainHealth, tolerated_failures
from swarmp2p.control.validator.membership import choose_vote
from swarmp2p.control.validator.messages import Account, NodeStatus
from swarmp2p.control.validator.node import Peer, ValidatorNode
from swarmp2p.control.validator.program import MIN_VALIDATORS, PROGRAM, PROTOCOL
from swarmp2p.control.validator.routes import TunnelRoutes, find_indispensable_site

NOTICE_DELAY = 10.0
"""Seconds for which a wait must last before it is reported, because every start and every vote involves one."""
MAX_CLOCK_OFFSET = 8
"""Seconds. Validators refuse a block whose time differs from theirs by more than 10."""
STALL_TIMEOUT = 20
"""Seconds without a block for waiting transactions, after which the chain counts as stalled."""


def _join(sites: Iterable[Account], names: Mapping[Account, str]) -> str:
    return join_with_and(sorted(names.get(site, site) for site in sites))


def describe_chain(status: NodeStatus, voting: Collection[Account], names: Mapping[Account, str]) -> str:
    """Say who validates, and which failures the chain survives now."""
    validators = _join(status.validators, names)
    if len(status.validators) == 1:
        return f"Only {validators} validates the blockchain, which stops without that site."
    spare = _count_spare(status, voting)
    if absent := {*status.validators}.difference(voting):
        effect = (
            f"survives the loss of {spare} more"
            if spare > 0
            else "has stopped"
            if spare
            else "survives no further loss"
        )
        return (
            f"The blockchain's validators are {validators}. It gets no votes from {_join(absent, names)}, and {effect}."
        )
    outlook = f"continues without any {spare} of them" if spare else "needs all of them"
    return f"The blockchain's validators are {validators}. It {outlook}."


def _count_spare(status: NodeStatus, voting: Collection[Account]) -> int:
    return tolerated_failures(len(status.validators)) - len({*status.validators}.difference(voting))


def assess_chain(node: ValidatorNode, names: Mapping[Account, str], problems: list[str]) -> ChainHealth:
    """Describe the chain as a node sees it now."""
    if (status := node.status) is None:
        return ChainHealth(node.url, problems=problems)
    spare = _count_spare(status, node.voting)
    can_vote_itself_out = choose_vote(status, node.account, node.wanted - {node.account}, node.running) is not None
    return ChainHealth(
        node.url,
        describe_chain(status, node.voting, names),
        problems,
        height=status.height,
        validators=status.validators,
        voting=node.voting,
        spare=spare,
        stalled=status.waiting >= STALL_TIMEOUT,
        seated=node.is_seated,
        replaceable=node.account not in status.validators or spare > 0 or (spare == 0 and can_vote_itself_out),
    )


def find_problems(node: ValidatorNode, names: Mapping[Account, str]) -> dict[str, str]:
    """Return a message for each of a node's problems, by subject."""
    if (status := node.status) is None:
        return {"program": f"This site's validator is not running. {node.failure} (retrying)"} if node.failure else {}
    peers = {site: peer for site, peer in node.peers.items() if peer.is_answering and site in node.sites}
    return {
        **dict(_find_clock_problems(peers, names)),
        **dict(_find_version_problems(status, peers, names)),
        **dict(_find_key_problems(node, status)),
        **dict(_find_chain_problems(node, status, peers, names)),
    }


def find_route_problems(node: ValidatorNode, routes: TunnelRoutes, names: Mapping[Account, str]) -> dict[str, str]:
    """Return a message if the validators depend on one site's port."""
    validators = node.sites.intersection(node.status.validators if node.status else ())
    running = validators & {node.account, *(site for site, peer in node.peers.items() if peer.is_answering)}
    if len(validators) < MIN_VALIDATORS or not (found := find_indispensable_site(running, routes.dials)):
        return {}
    relay, first, second = (names.get(site, site) for site in found)
    return {
        "routes": f"Training would not survive the loss of {relay}, because {first} and {second} reach each other only "
        f"through that site. Open the port of a second site in its firewall, and pass `announce` (--announce) there if it "
        f"is behind NAT. If no other site can open a port, use a relay (see docs/guides/operations/firewalls-and-relays.md)."
    }


def _find_clock_problems(peers: Mapping[Account, Peer], names: Mapping[Account, str]) -> Iterator[tuple[str, str]]:
    def describe(offset: float) -> str:
        amount = f"about {abs(offset) / 60:,.0f} minutes" if abs(offset) >= 90 else f"more than {MAX_CLOCK_OFFSET} s"
        return f"{amount} {'ahead of' if offset > 0 else 'behind'}"

    hint = "Validators refuse blocks with a wrong time, so synchronize the clock with NTP."
    offsets = {site: peer.clock_offset for site, peer in peers.items() if abs(peer.clock_offset) > MAX_CLOCK_OFFSET}
    if 2 * len(offsets) > len(peers) > 1:
        yield "clock", f"This machine's clock is {describe(-median(offsets.values()))} the other sites' clocks. {hint}"
        return
    for site, offset in offsets.items():
        yield f"clock of {site}", f"The clock of {names.get(site, site)} is {describe(offset)} this machine's. {hint}"


def _find_version_problems(
    status: NodeStatus, peers: Mapping[Account, Peer], names: Mapping[Account, str]
) -> Iterator[tuple[str, str]]:
    for site, peer in peers.items():
        if (peer.greeting.version, peer.greeting.protocol) != (status.version, PROTOCOL):
            effect = "They work together" if peer.greeting.protocol == PROTOCOL else "They cannot work together"
            versions = f"{PROGRAM} {peer.greeting.version}, and this site runs {status.version}"
            yield f"version of {site}", f"{names.get(site, site)} runs {versions}. {effect}. Upgrade the older one."


def _find_key_problems(node: ValidatorNode, status: NodeStatus) -> Iterator[tuple[str, str]]:
    if status.recovering:
        yield "key", (
            "This site's validator has lost its data, was restored from a backup or has a running copy. It signs nothing "
            "until it has caught up with the other sites. Stop any copy."
        )  # fmt: skip
    elif status.validators == [node.account] and not status.syncing and not node.is_ready:
        yield "key", (
            f"The key of the blockchain's only validator is missing. Replace {node.directory} with a backup of it, or "
            f"start a new blockchain."
        )  # fmt: skip


def _find_chain_problems(
    node: ValidatorNode, status: NodeStatus, peers: Mapping[Account, Peer], names: Mapping[Account, str]
) -> Iterator[tuple[str, str]]:
    running = {node.account, *(site for site, peer in peers.items() if peer.greeting.protocol == PROTOCOL)}
    if _count_spare(status, node.voting) < 0:
        absent = {*status.validators}.difference(node.voting)
        causes = {
            "cannot reach those of": absent - running,
            "no votes come from the running nodes of": absent & running,
        }
        text = "; ".join(f"{cause} {_join(sites, names)}" for cause, sites in causes.items() if sites)
        hint = " A restarted, moved or restored node first waits to hear from the others." * all(causes.values())
        if not peers:
            hint += " Start those members, even if they have finished training."
            hint += " If a site has a new address, add it to `bootstrap` in swarm.toml."
        yield "quorum", f"The blockchain is waiting for validators: {text}.{hint}"
    elif (status.syncing or status.recovering) and (absent := node.wanted - running):
        yield "quorum", f"This site's validator is catching up, and has not heard from {_join(absent, names)}."
    if status.waiting >= STALL_TIMEOUT:
        yield "stall", (
            f"Transactions are waiting, but no block has followed block {status.height}. If a validator that the "
            f"blockchain needs is lost for good, see {LOST_CHAIN_GUIDE}."
        )  # fmt: skip
    if not status.syncing and (strangers := {site.account for site in status.sites} - node.sites):
        yield "strangers", f"The blockchain lists sites that are not in the consortium: {_join(strangers, names)}."
    if status.is_ahead_of_clock:
        yield "future", "The latest block is from the future, so no training starts. Check the validators' clocks."
    if cheaters := node.sites.intersection(status.signed_twice):
        yield "evidence", f"The blockchain proves that {_join(cheaters, names)} signed conflicting votes."
    if status.over_quota:
        yield (
            "quota",
            f"The transactions of {_join(status.over_quota, names)} are delayed, because they exceed the quota.",
        )
