"""The light devices and readers of a home as its operator sees them: in a list, in figures, and in a few lines."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from swarmp2p.common.durations import format_duration
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.types import Address
from swarmp2p.peer.devices.activity import Contact, read_contacts
from swarmp2p.peer.devices.passes import read_device_tickets

MAX_NAMES = 10
"""The most names in each list of a summary."""
_HOUR = 3600


class DeviceInfo(NamedTuple):
    """One ticket. Its state is "invited", "ticket expired", "active", "silent" after a day, "expired" or "revoked"."""

    name: str
    trains: bool
    state: str
    heard: float = 0.0
    combined: float = 0.0
    was_clipped: bool = False
    gateway: str = ""


def list_devices(home: Path, revoked: Collection[str], names: Mapping[Address, str], now: float) -> list[DeviceInfo]:
    """Return all tickets at the founder, and elsewhere those whose holders this member has heard. This blocks."""

    def describe(contact: Contact) -> DeviceInfo:
        state = "active" if now - contact.heard < SECONDS_PER_DAY else "silent"
        return DeviceInfo(
            contact.name,
            bool(contact.trains),
            "revoked" if contact.ticket in revoked else state,
            contact.heard,
            contact.combined,
            bool(contact.was_clipped),
            names.get(contact.member, f"0x{contact.member.hex()}"),
        )

    heard = {contact.ticket: describe(contact) for contact in read_contacts(home)}
    devices = []
    for ticket in read_device_tickets(home):
        digest = ticket.digest
        unheard = DeviceInfo(ticket.name, ticket.max_weight > 0, "invited" if ticket.holder is None else "silent")
        device = heard.pop(digest, unheard)
        if digest in revoked:
            device = device._replace(state="revoked")
        elif ticket.has_expired(now):
            device = device._replace(state="ticket expired" if ticket.holder is None else "expired")
        devices.append(device)
    if not devices:
        return sorted(heard.values())
    # A restored backup lacks later tickets, whose passes are still valid.
    return devices + sorted(device for device in heard.values() if device.state != "revoked")


def summarize_devices(listed: Sequence[DeviceInfo], now: float) -> dict[str, Any] | None:
    """Return `Status.devices`."""
    if not listed:
        return None
    present = [device for device in listed if device.state not in ("revoked", "expired")]
    devices = [device for device in present if device.trains]
    heard = sorted((device for device in devices if device.heard), key=lambda device: device.heard)
    groups = {
        "clipped": [device for device in reversed(heard) if device.was_clipped],
        "silent": [device for device in heard if device.state == "silent"],
        "unheard": [device for device in devices if not device.heard],
    }
    return {
        "count": len(devices),
        "heard": len(heard),
        "heard_last_hour": sum(now - device.heard < _HOUR for device in heard),
        "heard_last_day": len(heard) - len(groups["silent"]),
        "last_heard": heard[-1].heard if heard else None,
        **{key: len(group) for key, group in groups.items()},
        **{f"{key}_names": [device.name for device in group[:MAX_NAMES]] for key, group in groups.items()},
        "gateways": dict(sorted(Counter(device.gateway for device in heard).items())),
        "readers": len(present) - len(devices),
    }


def describe_devices(summary: Mapping[str, Any] | None, now: float) -> Iterator[str]:
    """Put the result of `summarize_devices` into lines."""
    if summary is None:
        return
    if summary["count"]:
        line = f"light devices: {summary['heard']} of {summary['count']} heard"
        if summary["heard"]:
            line += (
                f", {summary['heard_last_day']} in the last day, {summary['heard_last_hour']} in the last hour, "
                f"the latest {describe_age(summary['last_heard'], now)}"
            )
        yield line
    for key, label in (
        ("clipped", "last difference clipped"),
        ("silent", "silent for over a day"),
        ("unheard", "not heard yet"),
    ):
        if names := summary[f"{key}_names"]:
            others = summary[key] - len(names)
            yield f"  {label}: {', '.join(names)}" + (f" and {others} more" if others else "")
    if len(summary["gateways"]) > 1:
        yield "  by gateway: " + ", ".join(f"{count} at {name}" for name, count in summary["gateways"].items())
    if summary["readers"]:
        yield f"readers: {summary['readers']}"


def describe_age(time: float, now: float) -> str:
    seconds = max(1.0, now - time)
    return (
        f"{seconds / SECONDS_PER_DAY:.0f} days ago"
        if seconds >= 2 * SECONDS_PER_DAY
        else f"{format_duration(seconds)} ago"
    )
