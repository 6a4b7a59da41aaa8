"""The status file, through which commands and the dashboard learn what a site's service is doing."""

from pathlib import Path

from pydantic import BaseModel

from swarmp2p.common.files import write_atomically
from swarmp2p.common.liveness import running_since
from swarmp2p.studies.documents import SiteId
from swarmp2p.studies.site import Site

STATUS_FILE, SERVICE_LOCK_FILE = "status.json", "service.lock"


class ValidatorStatus(BaseModel):
    """The JSON-RPC address of a site's node, a sentence about the chain's validators, and the node's problems."""

    url: str
    summary: str
    problems: list[str]


class ServiceStatus(BaseModel):
    """A snapshot of a running service.

    Attributes:
        pid: The service's process ID.
        endpoints: The addresses at which this site accepts connections.
        present: The other sites that are connected.
        errors: For each absent site, the reason why the last connection failed.
        notices: The current problems, as messages for the operator.
        refusals: For each study, the reasons for which other sites' services have refused the proposal.
        busy_runs: The IDs of the runs that occupy this site's slots.
        relayed_bytes: The number of bytes that this site has relayed for others, rounded down to whole MiB.
    """

    version: int = 1
    pid: int
    endpoints: list[str]
    present: list[SiteId]
    errors: dict[SiteId, str]
    notices: list[str]
    refusals: dict[str, dict[SiteId, str]]
    slots: int
    busy_runs: list[str]
    relayed_bytes: int
    validator: ValidatorStatus | None = None

    def save(self, site: Site) -> None:
        """Write the status."""
        write_atomically(_status_path(site), self.model_dump_json().encode(), flush=False)


def read_service_status(site: Site) -> ServiceStatus | None:
    """Return the status of the site's service, or None if it is not running."""
    try:
        status = ServiceStatus.model_validate_json(_status_path(site).read_bytes())
    except (OSError, ValueError):
        return None
    return None if running_since(site.state_dir) is None else status


def remove_service_status(site: Site) -> None:
    """Delete the status when the service ends."""
    _status_path(site).unlink(missing_ok=True)


def _status_path(site: Site) -> Path:
    return site.state_dir / STATUS_FILE
