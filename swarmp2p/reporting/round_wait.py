"""What a swarm is waiting for, as `status`, `check` and the dashboard read it from outside the peer."""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from swarmp2p.common.identity import keccak256
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_schema import hides_only_sums
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.decisions.waits import find_wait, owners_needed_for_masking
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.progress import WaitRecord
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Phase
from swarmp2p.core.wait_reasons import WaitReason
from swarmp2p.peer.files.masking_partners import read_masking_partners
from swarmp2p.peer.status.wait_report import WaitReport, report_wait

_UNKNOWN_CAUSE_HINT = (
    "Members that are ready hold back their updates until the others are, so only a running peer can tell who is late."
)


@dataclass(frozen=True, slots=True)
class RoundWait:
    """The current round's wait, and what a home's files add to it."""

    report: WaitReport | None = None
    missing_members: int = 0
    """The number of members that must still join."""
    tickets: tuple[str, ...] = ()
    """The names on the unused tickets in the local home, while members must still join."""
    required_sites: tuple[str, ...] = ()
    """The names of the sites whose updates are missing from a masked round that cannot end without them."""
    stage: tuple[int, Phase] | None = None
    """The contract's round and phase for which the wait was read."""

    def if_current(self, view: View, now: float) -> "RoundWait":
        """Return this wait, or an empty one if its phase or its pause has ended by the Unix time `now`."""
        report = self.report
        is_pause_over = report is not None and report.reason == WaitReason.PAUSE.value and now >= (report.until or 0)
        return self if self.stage == (view.round, view.phase) and not is_pause_over else RoundWait()

    @classmethod
    def read(
        cls,
        home: Path,
        manifest_file: Path,
        terms: Manifest,
        view: View,
        names: Mapping[Address, str],
        peer_status: Mapping[str, Any] | None,
    ) -> "RoundWait":
        """Take the wait from the home's running peer. Without one, or while it works, decide it from the chain alone."""
        config = terms.config()
        store = LocalState(b"", weight=1, pace=terms.every or 0, wait=WaitRecord(terms.wait_limit))
        store.masking_partners = _read_partners(home, terms, config)
        missing = count_awaited_members(view, config)
        tickets = _read_unused_tickets(home, manifest_file, view, config) if missing else ()

        def name_of(key: Address) -> str:
            member = view.member(key)
            return names.get(member.owner if member else key, f"0x{key.hex()}")

        # A project's peer does not know the tickets, so their names are added here.
        report = None if tickets else _read_report(peer_status or {}, view)
        if report is None and (wait := find_wait(view, store, config, terms.settings, time.time(), keccak256)):
            revoked = _read_revoked_names(home, config) if missing else []
            is_fit = hides_only_sums(terms.rule)
            report = report_wait(
                wait, view, config, name_of=name_of, tickets=tickets, revoked=revoked, is_table_fit=is_fit
            )
            if wait.reason is WaitReason.UPDATES and len(wait.members) > 1 and not (peer_status or {}).get("running"):
                report = replace(report, hint=report.hint or _UNKNOWN_CAUSE_HINT)
        required = sorted(owners_needed_for_masking(view, store, config))
        return cls(report, missing, tickets, tuple(map(name_of, required)), (view.round, view.phase))


def _read_report(status: Mapping[str, Any], view: View) -> WaitReport | None:
    """Return a running peer's wait, unless it refers to another phase than `view`."""
    is_current = status.get("running") and (status.get("round"), status.get("phase")) == (
        view.round,
        view.phase.name.lower(),
    )
    return WaitReport.from_json(status["wait"]) if is_current and status.get("wait") else None


def _read_partners(home: Path, terms: Manifest, config: Config) -> frozenset[Address]:
    if config.mask_group:
        from swarmp2p.peer.files.roster_file import RosterFile  # Slow to import.

        with suppress(SwarmError, OSError):
            return frozenset(read_masking_partners(home, terms.contract, RosterFile(home, config.founders[0]).current))
    return frozenset()


def _read_revoked_names(home: Path, config: Config) -> list[str]:
    from swarmp2p.peer.files.roster_file import RosterFile  # Slow to import.

    with suppress(SwarmError, OSError):
        return RosterFile(home, config.founders[0]).current.names_without_successor
    return []


def _read_unused_tickets(home: Path, manifest_file: Path, view: View, config: Config) -> tuple[str, ...]:
    """Return the names on the unused tickets, or none if they are unreadable or belong to another swarm."""
    from swarmp2p.peer.files.roster_file import RosterFile
    from swarmp2p.peer.hosting.home_description import describe_home  # Slow to import.
    from swarmp2p.peer.hosting.stored_role import Role
    from swarmp2p.peer.hosting.ticket_store import unused_ticket_names

    with suppress(SwarmError, OSError):
        if describe_home(home, manifest_file).role is not Role.MANUAL:
            return tuple(unused_ticket_names(home, view, RosterFile(home, config.founders[0])))
    return ()
