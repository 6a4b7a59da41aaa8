"""The swarmp2p versions of the connected members, which `swarmp2p status` and `swarmp2p check` show."""

from collections.abc import Mapping
from dataclasses import dataclass, field

import trio

from swarmp2p.core.types import Address
from swarmp2p.core.version import VERSION
from swarmp2p.dataplane.network.agent_version import request_version
from swarmp2p.dataplane.network.interface import Host

VERSION_TTL = 300.0
"""Seconds after which a member that has stayed connected is asked again."""
MAX_STATUS_DELAY = 1.0
"""Seconds for which a status update waits for new answers. Slower answers appear in a later update."""
MAX_MEMBERS_NAMED = 3


@dataclass
class _Request:
    sent_at: float
    version: str | None
    finished: trio.Event = field(default_factory=trio.Event)


class MemberVersions:
    """A cache of the connected members' versions. It causes network traffic only when `refresh` is called."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._requests: dict[Address, _Request] = {}

    def forget_disconnected(self) -> None:
        """Forget the members that have disconnected, because they may return with another version."""
        if self._requests:
            for member in self._requests.keys() - self._host.connected():
                del self._requests[member]

    async def refresh(self, nursery: trio.Nursery) -> None:
        """Ask the members that were not asked recently, in tasks of `nursery`, and wait briefly for their answers."""
        started = []
        for member in self._host.connected():
            previous = self._requests.get(member)
            if previous is None or (
                previous.finished.is_set() and trio.current_time() - previous.sent_at > VERSION_TTL
            ):
                request = self._requests[member] = _Request(trio.current_time(), previous.version if previous else None)
                nursery.start_soon(self._ask, member, request)
                started.append(request)
        with trio.move_on_after(MAX_STATUS_DELAY):
            for request in started:
                await request.finished.wait()

    async def _ask(self, member: Address, request: _Request) -> None:
        request.version = await request_version(self._host, member)
        request.finished.set()

    def to_json(self) -> dict[str, str]:
        """Return the known versions by hexadecimal address, including this node's."""
        versions = {member: request.version for member, request in self._requests.items() if request.version}
        versions[self._host.address] = VERSION
        return {f"0x{member.hex()}": version for member, version in sorted(versions.items())}


def describe_version_differences(versions: Mapping[str, str], own_address: str | None) -> str | None:
    """Return a line that says which members run which version, or None if all known versions are equal."""
    members_by_version: dict[str, list[str]] = {}
    for address in sorted(versions, key=lambda address: address != own_address):
        members_by_version.setdefault(versions[address], []).append("this node" if address == own_address else address)
    if len(members_by_version) < 2:
        return None
    groups = []
    for version, members in members_by_version.items():
        unnamed = len(members) - MAX_MEMBERS_NAMED
        suffix = f" and {unnamed} more" if unnamed > 0 else ""
        groups.append(f"{version} at {', '.join(members[:MAX_MEMBERS_NAMED])}{suffix}")
    return f"members run different versions of swarmp2p: {'; '.join(groups)}"
