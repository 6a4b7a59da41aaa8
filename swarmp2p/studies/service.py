"""A site's service, which owns its port, exchanges documents with the other sites and runs the approved studies."""

import os
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

import trio

from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.liveness import mark_running
from swarmp2p.common.locks import open_locked
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import HomeLocked, PortInUse
from swarmp2p.dataplane.network.addresses import (
    addresses_to_announce,
    format_host_port,
    host_and_port,
    parse_announce_address,
    parse_listen_address,
)
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.reporting.server import run_dashboard_process
from swarmp2p.studies.chain.service import run_chosen_chain
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import Study
from swarmp2p.studies.first_swarm import run_first_swarm
from swarmp2p.studies.gate import suspend_approvals_after_restore
from swarmp2p.studies.monitoring.metrics import serve_metrics
from swarmp2p.studies.roster.service import start_roster_tasks
from swarmp2p.studies.runs.scheduler import Scheduler
from swarmp2p.studies.service_description import write_service_description
from swarmp2p.studies.site import Site, parse_metrics_address
from swarmp2p.studies.statistics_policy import approve_by_policy
from swarmp2p.studies.status import SERVICE_LOCK_FILE, ServiceStatus, remove_service_status
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.links import LOCAL_FAILURE_PREFIX
from swarmp2p.studies.transport.network import Endpoint

POLL_INTERVAL = 1.0
"""Seconds between checks for documents that a command has added, and for runs that have become due."""
_UPDATES_PER_SECOND = 50


@dataclass(frozen=True, slots=True)
class PortSettings:
    """The addresses on which a site listens, and those at which other sites reach it. Both are empty without a port."""

    listen: tuple[Endpoint, ...]
    announce: tuple[Endpoint, ...]

    @classmethod
    def of(cls, site: Site, listen: Sequence[str] = (), announce: Sequence[str] = ()) -> "PortSettings":
        """Combine the command line with `site.toml` and the settings of the first swarm, in this order of precedence."""
        settings, node = site.settings(), NodeSettings.load(site.home)
        if listen or (settings.listen is not None):  # An address that was announced for another port no longer applies.
            inherited = node.listen == [*(listen or settings.listen or ())]
            node = NodeSettings(
                listen=[*(listen or settings.listen or ())],
                announce=node.announce if inherited else [],
                default_port=node.default_port,
            )
        node = node.with_addresses((), announce or settings.announce or ())
        if not (node.listen or node.announce or node.genesis):  # A validator uses the port in its review.
            return cls((), ())
        listening = [*map(parse_listen_address, node.with_default_port().listen_addresses(site.key.peer_id))]
        announced = [parse_announce_address(text, site.key.peer_id) for text in node.announce]
        return cls(
            (*map(host_and_port, listening),), (*map(host_and_port, announced or addresses_to_announce(listening)),)
        )


async def serve(
    site: Site,
    ports: PortSettings,
    report: Callable[[str], None],
    *,
    sandboxed: bool = True,
    metrics: Endpoint | None = None,
    dashboard: bool = False,
    first_swarm: bool = True,
    task_status: trio.TaskStatus[ServiceContext] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a site's service until it is cancelled.

    Args:
        site: The site.
        ports: The addresses at which it accepts connections.
        report: Prints a message for the operator.
        sandboxed: Whether the first swarm's script runs in the sandbox. Each study's approval has its own choice.
        metrics: The address on which to serve Prometheus metrics, instead of the one in `site.toml`.
        dashboard: Whether to run the dashboard in a child process.
        first_swarm: Whether to run the first swarm's node, unless `site.toml` says otherwise.
        task_status: Receives the service's shared state once the port is open.

    Raises:
        HomeLocked: If a service is already running for this site.
        PortInUse: If the port cannot be opened.
    """
    settings = site.settings()
    metrics = metrics or (None if settings.metrics is None else parse_metrics_address(settings.metrics))
    with _lock_service(site), unwrapped(), ExitStack() as stack:
        dashboard_url = _start_monitoring(stack, site, metrics, dashboard, report)
        store = await trio.to_thread.run_sync(DocumentStore, site)
        if notice := suspend_approvals_after_restore(store):
            report(notice)
        async with trio.open_nursery() as nursery:
            ctx = ServiceContext(store, nursery, report)
            for endpoint in ports.listen:
                await _listen(ctx, nursery, endpoint)
            start_roster_tasks(ctx, nursery, ports.announce)
            write_service_description(store, ports.listen, ports.announce, metrics, dashboard_url)
            report(_describe_service(ctx, ports))
            announce = [format_host_port(*endpoint) for endpoint in ports.announce]
            jobs: dict[str, Callable[[], Awaitable[None]]] = {
                "links": ctx.links.run,
                "chain": partial(run_chosen_chain, ctx),
            }
            if settings.statistics is not None:
                jobs["policy"] = partial(approve_by_policy, ctx, settings.statistics, sandboxed)
            if first_swarm and settings.first_swarm:
                linger = settings.first_swarm_linger
                jobs["first swarm"] = partial(run_first_swarm, ctx, announce, sandboxed=sandboxed, linger=linger)
            for name, job in jobs.items():
                nursery.start_soon(ctx.retry_until_done, f"{name} task", job)
            task_status.started(ctx)
            await _follow_changes(ctx, Scheduler(ctx, nursery, settings.slots), announce, settings.slots)


async def _follow_changes(ctx: ServiceContext, scheduler: Scheduler, endpoints: list[str], slots: int) -> None:
    """Update the scheduler and the status file after each change, until cancelled."""
    changed, saved, revision = None, None, ctx.store.revision
    while True:
        with ctx.contain_errors("documents", "This site could not read its documents: "):
            ctx.store.refresh()
        if revision != (revision := ctx.store.revision):
            ctx.notify_change()
        with ctx.contain_errors("relays"):
            ctx.network.name_members_to_relays()
        ctx.set_notice("storage", ctx.links.storage_error)
        if changed is not ctx.changed or time.time() >= scheduler.next_update_at:
            changed = ctx.changed
            with ctx.contain_errors("scheduler"):
                scheduler.update()
        with ctx.contain_errors("status", "This site could not write its status: "):
            if saved != (status := _build_status(ctx, scheduler, endpoints, slots)):
                status.save(ctx.site)
                saved = status
        with trio.move_on_after(POLL_INTERVAL):
            await (ctx.changed if changed is None else changed).wait()
            await trio.sleep(1 / _UPDATES_PER_SECOND)


def _start_monitoring(
    stack: ExitStack, site: Site, metrics: Endpoint | None, dashboard: bool, report: Callable[[str], None]
) -> str | None:
    """Start the requested metrics server and dashboard, and return the dashboard's URL if there is one."""
    if metrics is not None:
        stack.enter_context(serve_metrics(site, *metrics))
        report(f"Metrics: http://{format_host_port(*metrics)}/metrics")
    if not dashboard:
        return None
    url = stack.enter_context(run_dashboard_process(site.path / MANIFEST_FILE, site.home))
    report(f"Dashboard: {url}")
    return url


@contextmanager
def _lock_service(site: Site) -> Iterator[None]:
    site.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        lock = open_locked(site.state_dir / SERVICE_LOCK_FILE, wait=False)
    except BlockingIOError:
        raise HomeLocked(
            f"`swarmp2p serve` is already running in {site.path}.", "Stop the other process first."
        ) from None
    with ExitStack() as stack:
        stack.callback(os.close, lock)
        remove_service_status(site)  # A killed service leaves its status behind.
        stack.enter_context(mark_running(site.state_dir))
        stack.callback(remove_service_status, site)
        yield


async def _listen(ctx: ServiceContext, nursery: trio.Nursery, endpoint: Endpoint) -> None:
    try:
        listeners = await trio.open_tcp_listeners(endpoint[1], host=endpoint[0])
    except OSError as error:
        raise PortInUse(
            f"Cannot listen on {format_host_port(*endpoint)}: {error.strerror}.",
            "Stop `swarmp2p open` or `swarmp2p run` if it is running here, or choose another address with --listen.",
        ) from None
    nursery.start_soon(trio.serve_listeners, ctx.network.accept, listeners)


def _describe_service(ctx: ServiceContext, ports: PortSettings) -> str:
    names = ctx.store.names()
    sites = join_with_and(sorted(names[site] for site in ctx.store.roster.sites))
    open_sites = sorted(names[site] for site in ctx.store.roster.sites if ctx.network.endpoints_of(site))
    addresses = " and ".join(format_host_port(*endpoint) for endpoint in ports.announce)
    port = f"This site accepts connections at {addresses}." if addresses else "This site accepts no connections."
    dependence = (
        f" Only {open_sites[0]} is known to have an open port, so all sites depend on it."
        if len(open_sites) == 1 and not NodeSettings.load(ctx.site.home).genesis  # Validators test their routes.
        else ""
    )
    if relays := ctx.network.standalone_relays:
        through = " and ".join(format_host_port(*relay.endpoints[0]) for relay in relays)
        dependence = f" The sites also meet at the {'relays' if relays[1:] else 'relay'} {through}."
    return f"Serving the consortium {ctx.site.first_swarm.name} of {sites}. {port}{dependence} See SERVICE.md."


def _build_status(ctx: ServiceContext, scheduler: Scheduler, endpoints: list[str], slots: int) -> ServiceStatus:
    present, refusals = sorted(ctx.links.present()), dict[str, dict[str, str]]()
    failures = dict[str, str]()
    for (site, document_id), reason in ctx.links.refusals.items():
        if ctx.store.get(Study, document_id) is not None:
            refusals.setdefault(document_id, {})[site] = reason
        elif reason.startswith(LOCAL_FAILURE_PREFIX) and site in present:
            failures[site] = reason
    return ServiceStatus(
        pid=os.getpid(),
        endpoints=endpoints,
        present=present,
        errors={site: error for site, error in ctx.links.errors.items() if site not in present},
        notices=[
            *ctx.notices.values(),
            *(f"{ctx.store.names()[site]} reports: {why}" for site, why in failures.items()),
        ],
        refusals=refusals,
        slots=slots,
        busy_runs=[run.id for run in scheduler.busy_runs],
        relayed_bytes=ctx.network.relay.splicer.total_bytes_copied() >> 20 << 20,
        validator=ctx.validator_status,
    )
