"""A home's copy of the roster, which its peer and the founder's commands may change at the same time."""

import os
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmp2p.common.identity import Key
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Entry, Fact
from swarmp2p.control.terms.signing_rule import SigningRule
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.core.handover import EarlierTraining
from swarmp2p.core.types import NO_ADDRESS, Address

ROSTER_FILE = "roster.json"


class RosterFile:
    """The stored roster of the host `founder`. Without a `home`, it stays in memory. Any thread may call its methods.

    The file also has the signing rule, so that a reader needs no manifest.

    Attributes:
        current: The facts so far. The object is replaced whenever they change.

    Raises:
        ConfigError: If the file is damaged.
    """

    def __init__(self, home: Path | None = None, founder: Address = NO_ADDRESS) -> None:
        self.founder = founder
        self.current = Roster()
        self._path = None if home is None else home / ROSTER_FILE
        self._lock = threading.Lock()
        self._stamp: tuple[int, int] | None = None
        self._is_stored = True
        self.refresh()

    @property
    def needs_refresh(self) -> bool:
        return not self._is_stored or self._read_stamp() != self._stamp

    def refresh(self) -> Roster:
        """Add what another process has stored, store what an earlier call could not, and return the result."""
        if self._path is not None and self.needs_refresh:
            with self._lock:
                stamp = self._read_stamp()
                stored = self._parse(read_saved_command_state(self._path))
                self.current = self._under(stored.rule).union(stored)
                self._stamp = stamp
                self._is_stored = stored.union(self.current) is stored
            self.add(Roster())
        return self.current

    def add(self, other: Roster) -> None:
        """Merge verified facts. They apply to this process even if storing them fails."""
        with self._lock:
            merged = self.current.union(other)
            self._is_stored = self._is_stored and merged is self.current
            self.current = merged
            if self._path is not None and not self._is_stored:
                update_command_state(self._path, self._merge_into)
            self._is_stored = True

    def sign(self, facts: Iterable[Fact], key: Key) -> None:
        """Add a founder's signature on each fact."""
        self._add_own(Entry.sign(fact, key, self._host_of(key)) for fact in facts)

    def endorse(self, entries: Iterable[Entry], key: Key) -> None:
        """Add a founder's signature on the facts of other founders' entries."""
        self._add_own(Entry.sign_content(entry.content, key, self._host_of(key)) for entry in entries)

    def _host_of(self, key: Key) -> Address:
        return key.address if self.founder == NO_ADDRESS else self.founder

    def _add_own(self, entries: Iterable[Entry]) -> None:
        self.add(Roster(entries, rule=self.current.rule))

    def verify(self, entries: object, rule: SigningRule | None = None) -> Roster:
        """Read another site's entries for `add`, by the stored rule unless another is given.

        Raises:
            MessageRefused: If an entry is malformed or has a false signature.
        """
        if not isinstance(entries, list):
            raise MessageRefused("The entries of the roster are not a list.")
        return Roster((Entry.parse(entry, self.founder) for entry in entries), rule=rule or self.current.rule)

    def adopt_rule(self, terms: Manifest) -> None:
        """Count signatures by the founders and the quorum of a swarm that this site takes part in."""
        rule = SigningRule.of(terms)
        if rule == self.refresh().rule:
            return
        with self._lock:
            self.current = self._under(rule)
            if self._path is not None:
                update_command_state(self._path, lambda state: self._merge_into(state, rule))

    def _under(self, rule: SigningRule) -> Roster:
        current = self.current
        return current if rule == current.rule else Roster(current.entries.values(), current.reported, rule)

    def _merge_into(self, state: dict[str, Any], rule: SigningRule | None = None) -> dict[str, Any]:
        stored = self._parse(state)
        rule = rule or stored.rule
        self.current = self._under(rule).union(stored)
        entries = [entry.to_json() for entry in self.current.entries.values()]
        reported = sorted(key.hex() for key in self.current.reported)
        own: dict[str, Any] = {"entries": entries, "reported": reported}
        if rule.cofounders:
            own |= {"cofounders": [key.hex() for key in rule.cofounders], "quorum": rule.quorum}
        return state | {self.founder.hex(): own}

    def _parse(self, state: dict[str, Any]) -> Roster:
        own = state.get(self.founder.hex(), {"entries": (), "reported": ()})
        try:
            rule = self.current.rule  # A backup from before the rule was stored must not lower it.
            if "quorum" in own:
                rule = SigningRule((*map(bytes.fromhex, own["cofounders"]),), int(own["quorum"]))
            return Roster(map(Entry.parse, own["entries"]), map(bytes.fromhex, own["reported"]), rule)
        except (LookupError, TypeError, ValueError, MessageRefused):
            raise ConfigError(
                f"The roster in {self._path} is damaged.", "Restore any backup of it. The members supply the rest."
            ) from None

    def _read_stamp(self) -> tuple[int, int] | None:
        if self._path is None or not os.path.exists(self._path):
            return None
        status = self._path.stat()
        return status.st_ino, status.st_mtime_ns


def read_roster_names(home: Path, terms: Manifest) -> dict[Address, str]:
    """Return the names in a home's roster. Unlike the names file, it includes the members that joined after this one."""
    with suppress(ConfigError, OSError):
        return RosterFile(home, terms.founders[0]).current.names
    return {}


def read_earlier_training(home: Path, terms: Manifest) -> EarlierTraining:
    """Return what a swarm has inherited, as far as a home's roster says."""
    with suppress(ConfigError, OSError):
        return RosterFile(home, terms.founders[0]).current.earlier_training(terms.contract, terms.genesis)
    return EarlierTraining()
