"""The Prometheus metrics of a site's service. They are computed only when they are requested, and contain no names."""

import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import get_args

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from swarmp2p.control.validator.health import read_chain_health
from swarmp2p.core.errors import PortInUse
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.studies.site import Site
from swarmp2p.studies.state import RunStatus, StudyStatus, list_studies
from swarmp2p.studies.status import read_service_status
from swarmp2p.studies.store import DocumentStore

_PREFIX = "swarmp2p_service_"


class ServiceCollector(Collector):
    """A collector that reads the site's files, so that it shares no state with the service's own thread."""

    def __init__(self, site: Site) -> None:
        self._site, self._lock = site, threading.Lock()
        self._store: DocumentStore | None = None

    def collect(self) -> list[Metric]:
        """Return the current metrics."""
        with self._lock:
            self._store = self._store or DocumentStore(self._site)
            self._store.refresh()
            return [*_build_metrics(self._store)]


def _build_metrics(store: DocumentStore) -> Iterator[Metric]:
    studies, status = list_studies(store), read_service_status(store.site)
    statuses = [study.status for study in studies]
    awaiting = sum(study.status == "proposed" and store.site.id in study.missing_approvals for study in studies)
    yield _gauge("sites", "Number of sites in the consortium, including this one.", len(store.roster.sites))
    yield _count_by_status("studies", statuses, get_args(StudyStatus))
    yield _gauge("proposals_awaiting_review", "Number of proposals that need this site's review.", awaiting)
    yield _count_by_status("runs", (run.status for study in studies for run in study.runs), get_args(RunStatus))
    if health := read_chain_health(store.site.home):
        yield from (_gauge(*gauge) for gauge in health.gauges())
    if status is not None:
        yield _gauge("sites_connected", "Number of other sites that are connected.", len(status.present))
        yield _gauge("slots", "Number of runs in which this site may train at the same time.", status.slots)
        yield _gauge("slots_busy", "Number of slots that runs occupy.", len(status.busy_runs))
        yield _gauge("notices", "Number of current problems that `swarmp2p study` lists.", len(status.notices))
        yield CounterMetricFamily(
            f"{_PREFIX}relayed_bytes", "Bytes relayed for other sites, rounded down to whole MiB.", status.relayed_bytes
        )


def _gauge(name: str, description: str, value: int) -> Metric:
    return GaugeMetricFamily(_PREFIX + name, description, value)


def _count_by_status(name: str, statuses: Iterable[str], known: Iterable[str]) -> Metric:
    counts, family = (
        Counter(statuses),
        GaugeMetricFamily(_PREFIX + name, f"Number of {name} by status.", labels=["status"]),
    )
    for status in known:
        family.add_metric([status], counts[status])
    return family


@contextmanager
def serve_metrics(site: Site, host: str, port: int) -> Iterator[None]:
    """Serve the metrics from a background thread for the duration of a `with` block.

    Raises:
        PortInUse: If the address cannot be bound.
    """
    registry = CollectorRegistry()
    registry.register(ServiceCollector(site))
    try:
        server, thread = start_http_server(port, host, registry)
    except OSError as error:
        raise PortInUse(
            f"Cannot serve metrics on {format_host_port(host, port)}: {error.strerror or error}.",
            "Choose another address with --metrics or with `metrics` in site.toml.",
        ) from None
    try:
        yield
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
