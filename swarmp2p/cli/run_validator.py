"""What `run`, `leave` and `check` do about the validator of a swarm whose members run its chain together."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import trio

from swarmp2p.cli.console import echo
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.home import key_of
from swarmp2p.common.liveness import running_since
from swarmp2p.common.ports import free_ports
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.validator.departure import has_membership_ended, wait_for_handover
from swarmp2p.control.validator.health import read_chain_health
from swarmp2p.control.validator.program import require_program
from swarmp2p.core.errors import (
    ChainUnreachable,
    ConfigError,
    InvitationRefused,
    LearnerFailed,
    NotAMember,
    SchemaMismatch,
    SwarmError,
)
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.relay.loopback import LOOPBACK
from swarmp2p.peer import SwarmPeer
from swarmp2p.peer.hosting.home_description import HomeDescription, describe_home, find_manifest
from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.studies.chain.choice import chain_of, require_unused_chain
from swarmp2p.studies.chain.departure import announce_departure, chain_to_run, give_up_seat
from swarmp2p.studies.chain.service import wait_for_first_swarms_chain
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import ChainChoice
from swarmp2p.studies.first_swarm import run_while_chain_lasts
from swarmp2p.studies.service import PortSettings, serve
from swarmp2p.studies.site import Site
from swarmp2p.studies.store import DocumentStore

LASTING_ERRORS = (LearnerFailed, SchemaMismatch, NotAMember, InvitationRefused)
_HANDOVER_NOTICE = "This site's membership has ended. Its validator runs until it has handed over its seat."
_report = partial(echo, err=True)


async def train_behind_service(
    folder: Path,
    train: Callable[[Mapping[str, Any]], Awaitable[None]],
    peer_options: Mapping[str, Any],
    report: Callable[[str], None],
) -> None:
    """Run the site's service and validator on the member's port, and `train` with a peer behind that port."""
    site = Site.open(folder)
    if running_since(site.state_dir) is not None:  # `swarmp2p serve` has started this process.
        await train(peer_options)
        return
    require_program()
    ports = _choose_ports(site, peer_options)

    async def train_on_loopback() -> None:
        await wait_for_first_swarms_chain(ctx)
        (ctx.network.first_swarm_port,) = free_ports(1)
        announce = [format_host_port(*endpoint) for endpoint in ports.announce]
        await train({**peer_options, "listen": [f"{LOOPBACK}:{ctx.network.first_swarm_port}"], "announce": announce})

    async with trio.open_nursery() as nursery:
        ctx = await nursery.start(partial(serve, site, ports, report, first_swarm=False))
        nursery.start_soon(_raise_when_validator_fails, ctx)
        try:
            with unwrapped():
                has_finished = await run_while_chain_lasts(ctx, train_on_loopback)
        except SwarmError as error:
            ctx.network.first_swarm_port = None
            await _outlast_training(ctx, error)
            raise
        if not has_finished:  # The other sites may need this one for the chain that replaces the swarm's.
            await ctx.wait_for(lambda: not chain_to_run(ctx.store))
        nursery.cancel_scope.cancel()


async def _raise_when_validator_fails(ctx: ServiceContext) -> None:
    raise await ctx.wait_for(lambda: ctx.first_chain_error)


def _choose_ports(site: Site, peer_options: Mapping[str, Any]) -> PortSettings:
    return PortSettings.of(site, peer_options.get("listen", ()), peer_options.get("announce", ()))


async def _outlast_training(ctx: ServiceContext, error: SwarmError) -> None:
    """Keep the service running after an error that a restart would not fix, for as long as the site has its seat."""
    site = ctx.site
    if ctx.validator and await has_membership_ended(ctx.validator.url, site.first_swarm.contract, site.key):
        with suppress(ConfigError):
            require_unused_chain(ctx.store)
            announce_departure(ctx.store)
            ctx.notify_change()
    elif not isinstance(error, LASTING_ERRORS):
        return
    ctx.set_notice("first swarm", _describe_failure(error) if chain_of(ctx.store, ctx.me) else _HANDOVER_NOTICE)
    # A site that was expelled may lose all of its links before it learns that it has been voted out.
    await ctx.wait_for(lambda: not chain_to_run(ctx.store) or not (chain_of(ctx.store, ctx.me) or ctx.links.present()))


def _describe_failure(error: SwarmError) -> str:
    return (
        f"Training has stopped at this site: {error}\nIts validator keeps running, because the other sites count on it. To "
        f"train again, fix the cause and restart this command."
    )


class _Seat(Protocol):
    """What the commands need to know about a member's seat, no matter who has granted it."""

    def should_run(self) -> bool:
        """Return whether the member is meant to run a validator now."""

    async def keep_without_training(self, peer_options: Mapping[str, Any], error: SwarmError) -> None:
        """Run the validator after the training code has failed, for as long as this process is needed for that."""

    async def give_up(self) -> str:
        """Hand over the seat of a member that has left the swarm, and describe the outcome."""


@dataclass(frozen=True, slots=True)
class _ListedSeat:
    """A seat from the founder's list, whose validator runs inside the member's peer."""

    home: HomeDescription

    def should_run(self) -> bool:
        return self.home.holds_listed_seat

    async def keep_without_training(self, peer_options: Mapping[str, Any], error: SwarmError) -> None:
        _report(_describe_failure(error))
        addresses = {name: value for name in ("listen", "announce", "mdns") if (value := peer_options.get(name))}
        async with SwarmPeer.open(
            self.home.manifest, home=self.home.path, learner=None, on_message=_report, **addresses
        ) as peer:
            await peer.run()

    async def give_up(self) -> str:
        if not await wait_for_handover(self.home.path):
            raise ChainUnreachable(
                "The other validators have not confirmed the handover.", "Ask them to run `swarmp2p check`."
            )
        return "Its validator has given up its seat."


@dataclass(frozen=True, slots=True)
class _ConsortiumSeat:
    """A seat from the consortium's roster, whose validator runs inside the site's service."""

    home: HomeDescription

    def _open_site(self) -> Site:
        return Site.open(self.home.manifest.parent)

    def should_run(self) -> bool:
        store = DocumentStore(self._open_site())
        if store.site.id in store.by_author(ChainChoice):
            return bool(chain_to_run(store))
        return self.home.holds_consortium_seat

    async def keep_without_training(self, peer_options: Mapping[str, Any], error: SwarmError) -> None:
        site = self._open_site()
        if running_since(site.state_dir) is not None:
            return
        ports = _choose_ports(site, peer_options)
        async with trio.open_nursery() as nursery:
            ctx = await nursery.start(partial(serve, site, ports, _report, first_swarm=False))
            nursery.start_soon(_raise_when_validator_fails, ctx)
            await ctx.wait_for(lambda: ctx.me in ctx.store.by_author(ChainChoice))
            await _outlast_training(ctx, error)
            nursery.cancel_scope.cancel()

    async def give_up(self) -> str:
        store = DocumentStore(self._open_site())
        try:
            require_unused_chain(store)
        except ConfigError:
            return "Its validator keeps running for this site's studies. After them, run `swarmp2p study validators leave`."
        await give_up_seat(store)
        return (
            "Its validator has given up its seat. The site stays in the consortium's roster until the others remove it "
            "with `swarmp2p study remove-site`."
        )


def _seat_of(home: HomeDescription) -> _Seat:
    return _ListedSeat(home) if home.follows_orders or home.has_listed_seats else _ConsortiumSeat(home)


async def validate_without_training(home: HomeDescription, peer_options: Mapping[str, Any], error: SwarmError) -> None:
    """Run only a member's validator after its training code has failed. Return once this process is not needed for that."""
    await _seat_of(home).keep_without_training(peer_options, error)


async def hand_over_after_leaving(home: Path, contract: Address, report: Callable[[str], object]) -> None:
    """Give up the seat of the validator that runs in `home`, if its member has left a swarm on that validator's chain."""
    if (health := read_chain_health(home)) and await has_membership_ended(health.url, contract, key_of(home)):
        manifest = find_manifest(home) or home.absolute().parent / MANIFEST_FILE
        report(await _seat_of(describe_home(home, manifest)).give_up())


def check_validator(folder: Path, home: Path) -> CheckResult | None:
    """Check a member's validator if it has one, as far as that has seen the other sites."""
    if health := read_chain_health(home):
        problems = health.problems or ([] if health.summary else ["Check again in a moment."])
        return CheckResult("validator", health.summary or "is starting", (*problems,))
    try:
        if not _seat_of(describe_home(home, folder / MANIFEST_FILE)).should_run():
            return None
        require_program()
    except ConfigError as error:
        return CheckResult("validator", error.args[0], (error.hint,))
    hint = "Start or restart `swarmp2p run`, `swarmp2p serve` or your application, and check again."
    return CheckResult("validator", "is not running", (hint,))
