"""A standalone relay's Prometheus metrics. Each swarm is labeled with its founder's address."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio
from prometheus_client import CollectorRegistry, Metric, ProcessCollector, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from swarmp2p.core.errors import PortInUse
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.relay.standalone import StandaloneRelayServer


class _RelayCollector:
    def __init__(self, server: StandaloneRelayServer) -> None:
        self._server = server
        self._token = trio.lowlevel.current_trio_token()

    def collect(self) -> list[Metric]:
        return trio.from_thread.run_sync(self._read, trio_token=self._token)

    def _read(self) -> list[Metric]:
        def gauge(name: str, documentation: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"swarmp2p_relay_{name}", documentation, labels=["swarm"])

        members = gauge("members", "Members that the founder has listed.")
        connected = gauge("connected_members", "Members that take calls at this relay.")
        guests = gauge("guest_connections", "Connections of keys that are not members.")
        calls = gauge("calls", "Open connections between two keys.")
        copied = CounterMetricFamily("swarmp2p_relay_bytes", "Bytes forwarded.", labels=["swarm"])
        refused = CounterMetricFamily("swarmp2p_relay_refusals", "Connections refused.", labels=["swarm", "reason"])
        for swarm in self._server.swarms.values():
            members.add_metric([swarm.name], len(swarm.members))
            connected.add_metric([swarm.name], len(swarm.members & swarm.listeners.keys()))
            guests.add_metric([swarm.name], swarm.count_guest_connections())
            calls.add_metric([swarm.name], swarm.relay.splicer.count_pairs())
            copied.add_metric([swarm.name], swarm.relay.splicer.total_bytes_copied())
        for labels, count in self._server.refusals.counts.items():
            refused.add_metric(labels, count)
        return [members, connected, guests, calls, copied, refused]


@contextmanager
def serve_metrics(server: StandaloneRelayServer, host: str, port: int) -> Iterator[str]:
    """Answer HTTP requests in a thread during the block, and yield the URL. Raise `PortInUse` if that is impossible."""
    registry = CollectorRegistry()
    registry.register(_RelayCollector(server))
    ProcessCollector(registry=registry)
    try:
        http, _ = start_http_server(port, host, registry)
    except OSError as error:
        raise PortInUse(
            f"Cannot serve the relay's metrics at {format_host_port(host, port)}: {error.strerror}.",
            "Pass another address as --metrics.",
        ) from None
    with http:
        try:
            yield f"http://{format_host_port(host, http.server_port)}/metrics"
        finally:
            http.shutdown()
