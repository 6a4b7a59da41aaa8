"""The site's service within `swarmp2p run`, for a swarm on a chain that its members run together."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.liveness import running_since
from swarmp2p.common.ports import free_ports
from swarmp2p.control.validator.program import require_program
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.relay.loopback import LOOPBACK
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.project.health_checks import CheckResult
from swarmp2p.studies.chain_choice import chain_of
from swarmp2p.studies.chain_service import wait_for_first_swarms_chain
from swarmp2p.studies.service import PortSettings, serve
from swarmp2p.studies.site import Site
from swarmp2p.studies.status import read_service_status
from swarmp2p.studies.store import DocumentStore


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
    ports = PortSettings.of(site, peer_options.get("listen", ()), peer_options.get("announce", ()))
    async with trio.open_nursery() as nursery:
        ctx = await nursery.start(partial(serve, site, ports, report, first_swarm=False))
        await wait_for_first_swarms_chain(ctx)
        (ctx.network.first_swarm_port,) = free_ports(1)
        announce = [format_host_port(*endpoint) for endpoint in ports.announce]
        await train({**peer_options, "listen": [f"{LOOPBACK}:{ctx.network.first_swarm_port}"], "announce": announce})
        nursery.cancel_scope.cancel()


def check_validator(folder: Path) -> CheckResult | None:
    """Check a site's validator if it has one, as far as its running service has seen the other sites."""
    try:
        site = Site.open(folder)
        if not (NodeSettings.load(site.home).genesis or chain_of(DocumentStore(site), site.id)):
            return None
        require_program()
        service = read_service_status(site)
    except ConfigError as error:
        return CheckResult("validator", error.args[0], (error.hint,))
    if service is None or service.validator is None:
        return CheckResult(
            "validator", "is not running", ("Start `swarmp2p run` or `swarmp2p serve`, and check again.",)
        )
    return CheckResult("validator", service.validator.summary or "is starting", (*service.validator.problems,))
