"""The swarmp2p versions of the connected members, which `swarmp2p status` and `swarmp2p check` show."""

from collections.abc import Mapping

from swarmp2p.core.types import Address
from swarmp2p.core.version import VERSION
from swarmp2p.dataplane.network.interface import Host, Release

MAX_MEMBERS_NAMED = 3


def list_versions(host: Host, releases: Mapping[Address, Release]) -> dict[str, str]:
    """Return the known versions by hexadecimal address, including this node's."""
    connected = host.connected()
    versions = {member: release.version for member, release in releases.items() if member in connected}
    versions[host.address] = VERSION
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
