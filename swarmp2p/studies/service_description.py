"""`SERVICE.md`, which tells a site's IT staff what the service does on their machine and network."""

import os
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from swarmp2p.common.default_outputs import is_foreign_text, move_aside
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.dataplane.dialing.relay_list import read_relays
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.ml.privacy.ledger import DEFAULT_XDG_DATA_HOME
from swarmp2p.studies.documents import SiteAddress
from swarmp2p.studies.statistics_policy import describe_policy
from swarmp2p.studies.store import DocumentStore

SERVICE_DESCRIPTION_FILE = "SERVICE.md"


def write_service_description(
    store: DocumentStore,
    listen: Sequence[tuple[str, int]],
    announce: Sequence[tuple[str, int]],
    metrics: tuple[str, int] | None,
    dashboard: str | None,
) -> None:
    """Write `SERVICE.md` into the site's folder. `dashboard` is the dashboard's URL, if the service has started one."""
    site, names, addresses = store.site, store.names(), store.by_author(SiteAddress)
    ports = [
        f"* TCP {_format_endpoints(listen)} accepts the other sites, which reach it at {_format_endpoints(announce)}. "
        + "It also serves the members of the first swarm." * site.has_first_swarm
        if listen
        else "* No port accepts connections from other sites, so the firewall needs no inbound rule.",
        f"* TCP {_format_endpoints([metrics])} serves Prometheus metrics over HTTP, without authentication."
        if metrics
        else "* Prometheus metrics are off.",
        f"* {_code(dashboard)} serves the read-only dashboard." if dashboard else "* The dashboard is off.",
    ]
    destinations = [
        f"* Site {_code(names[other])}: "
        + (
            "its address is not known yet."
            if other not in addresses
            else f"TCP {_format_endpoints(addresses[other].endpoints)}."
            if addresses[other].endpoints
            else "it has no open port."
        )
        for other in store.roster.sites
        if other != site.id
    ]
    # An RPC URL's path and user name often hold an API key.
    chains = [urlsplit(url).netloc.rpartition("@")[2] for url in site.first_swarm.rpc]
    destinations += [f"* The first swarm's blockchain: {_code(host)}." for host in chains if host]
    destinations += [f"* A peer of the first swarm: {_code(str(peer))}." for peer in site.first_swarm.bootstrap]
    relays = read_relays(site.home)
    destinations += [f"* A relay: TCP {_format_endpoints(relay.endpoints)}." for relay in relays]
    relaying = (
        "This site relays connections between sites of the consortium that cannot reach each other, including those "
        "of studies in which it takes no part. They are encrypted from end to end. This site sees which sites "
        "exchange how many bytes, but not the content."
        if listen
        else "This site relays nothing, because it has no open port. Another site may relay its encrypted connections."
    )
    if relays:
        relaying += f"\n\n{_STANDALONE_RELAY_TEXT}"
    if site.first_swarm.settings.hole_punching:
        relaying += f"\n\n{_HOLE_PUNCHING_TEXT}"
    ledgers = Path(os.environ.get("XDG_DATA_HOME") or DEFAULT_XDG_DATA_HOME).expanduser() / "swarmp2p" / "ledgers"
    text = _TEMPLATE.format(
        site=_code(names.get(site.id, site.id)),
        consortium=_code(site.first_swarm.name),
        ports="\n".join(ports),
        destinations="\n".join(destinations),
        relaying=relaying,
        slots=site.settings().slots,
        policy=describe_policy(site.settings().statistics, names),
        folder=_code(str(site.path)),
        ledgers=_code(str(ledgers)),
    )
    path = site.path / SERVICE_DESCRIPTION_FILE
    if is_foreign_text(path, _TEMPLATE.partition("\n")[0]):
        move_aside(path)
    write_file_readable_by_others(path, text)


def _code(text: str) -> str:
    return "`" + escape_to_single_line(text).replace("`", "'") + "`"


def _format_endpoints(endpoints: Sequence[tuple[str, int]]) -> str:
    return " and ".join(_code(format_host_port(*endpoint)) for endpoint in endpoints)


_STANDALONE_RELAY_TEXT = """\
The service keeps a standing outgoing connection to each relay above, through which the other sites can call it although
the firewall has no open port. A relay sees the sites' keys and IP addresses, and who exchanges how many bytes with whom,
and when. It cannot read the content."""
_HOLE_PUNCHING_TEXT = """\
After a relayed call, both sites learn each other's public IP address and port, and try to connect directly with outgoing
connections from both sides (hole punching). This site never does so where a proxy is configured. To turn it off, set
`hole_punching = false` under `[local]` in `swarm.toml`."""
_TEMPLATE = """\
# The swarmp2p service at this site

This machine is the site {site} of the consortium {consortium}. It trains models together with the other sites, in
studies that this site has approved. `swarmp2p serve` rewrites this page whenever it starts.

## Approvals without a person

{policy}

## Listening ports

{ports}
* The child processes, their blockchains and the service's tunnels to them use changing ports on `127.0.0.1`.

## Outgoing connections

Connections between sites are encrypted and authenticated with the sites' keys. They use the proxy in `HTTPS_PROXY` if
it is set. The following addresses were known when the service started, and a site can announce a new one at any time.

{destinations}
* While a first swarm runs, its node also connects to the addresses that its members have registered.
* The configured Python package index, if a training script that you approve needs packages that are not installed.

## Relaying

{relaying}

## Processes

No process needs root privileges.

* `swarmp2p serve` is the service, which starts and stops all other processes.
* One `swarmp2p run` is the node of the first swarm, if there is one and it has not stopped.
* One `swarmp2p run` is the node of each run in progress. The limit on runs that train at the same time is {slots}.
* A node that hosts its swarm's built-in blockchain starts one process for it.
* `swarmp2p-validator` is this site's blockchain node, if it has approved one. It listens only on `127.0.0.1`.
* Each training script runs in a `bwrap` sandbox without network access, unless the operator has chosen `--no-sandbox`.
  The sandbox needs unprivileged user namespaces.
* `swarmp2p dashboard` runs if the service was started with `--dashboard`.

## Directories

The site's folder is {folder}.

| Path | Content |
|---|---|
| `data/`, `datasets/` | The site's data, or links to it. |
| `me/` | The site's key, and the first swarm's models, record and log. |
| `me/studies/` | The signed proposals and approvals, and the approved training scripts. |
| `me/validator/` | The key, blocks and log of the site's blockchain node. |
| `program/`, `results/`, `reviews/` | The first swarm's training script, its output and its reviews. |
| `studies/NAME/` | A study's training script and review. |
| `studies/NAME/runs/LABEL/` | A run's key, models, record, evaluation tables and log. |
| {ledgers} | The default location of the privacy ledgers, if differential privacy is used. |

## What to back up

* `me/key`, and its password if `SWARMP2P_PASSWORD` is set. Without it, this site loses its identity.
* `swarm.toml`, `swarm.names.toml`, `site.toml`, `me/node.json`, `me/relays.json`, `me/programs/` and
  `me/validator/*/config/`.
* `me/studies/`, which shows who approved what.
* `me/record/`, and `studies/NAME/runs/` with each run's record, evaluation tables and best model. Exclude unfinished
  runs, because a node that is restored from a backup can sign conflicting messages.
* The privacy ledgers. Never replace a ledger with an older copy, which would understate the privacy budget spent.
"""
