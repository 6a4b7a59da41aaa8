"""A home's list of standalone relays. It is a copy of the roster's where there is one, and tickets only add to it."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.common.ticket_format import MAX_RELAYS
from swarmp2p.core.errors import ConfigError

RELAYS_FILE = "relays.json"
_LISTS = ("passes", "retiring", "former")


@dataclass(frozen=True, slots=True)
class RelayList:
    """The contents of `RELAYS_FILE`.

    Attributes:
        passes: The swarm's relays, which new tickets name.
        retiring: Replaced relays that stay in use until all members have learned of `passes`.
        former: All replaced relays, so that an old ticket cannot bring one back.
        id: The ID of the roster's fact from which the list comes, or 0.
    """

    passes: tuple[RelayPass, ...] = ()
    retiring: tuple[RelayPass, ...] = ()
    former: tuple[RelayPass, ...] = ()
    id: int = 0

    @classmethod
    def load(cls, home: Path) -> Self:
        """Raise `ConfigError` if the file is damaged."""
        try:
            stored = read_saved_command_state(home / RELAYS_FILE)
            lists = {name: decode_passes(stored.get(name, ())) for name in _LISTS}
            return cls(**lists, id=int(stored.get("id", 0)))
        except (ValueError, TypeError, ConfigError):
            raise ConfigError(
                f"{home / RELAYS_FILE} is damaged or was written by a newer release.",
                "Restore it from a backup, or start again with this member's ticket or with the relay's string.",
            ) from None

    @classmethod
    def load_or_empty(cls, home: Path) -> Self:
        with suppress(ConfigError):
            return cls.load(home)
        return cls()

    def save(self, home: Path) -> None:
        with suppress(ConfigError):
            if self.load(home) == self:
                return
        lists = {name: encode_passes(getattr(self, name)) for name in _LISTS}
        save_command_state(home / RELAYS_FILE, {**lists, "id": self.id})

    @property
    def in_use(self) -> tuple[RelayPass, ...]:
        return *self.passes, *self.retiring

    def replaced_by(self, passes: Sequence[RelayPass], retiring: Sequence[RelayPass] = (), id_: int = 0) -> "RelayList":
        known = dict.fromkeys([*retiring, *self.passes, *self.former])
        return RelayList((*passes,), (*retiring,), tuple(each for each in known if each not in passes), id_)

    def with_ticket(self, passes: Sequence[RelayPass], *, has_roster: bool) -> "RelayList":
        """Return the list after a member has been started with a ticket that has `passes`.

        A ticket has no date, so only an unknown pass shows that it may be newer than this list. With a roster, which
        will remove the outdated ones, such a pass displaces no other.
        """
        new = [each for each in passes if each not in (*self.passes, *self.former)]
        if not new:
            return self
        if any(each.founder != new[0].founder for each in self.passes):
            return RelayList((*passes,))
        return replace(self, passes=(*new, *self.passes)[: 2 * MAX_RELAYS]) if has_roster else self.replaced_by(passes)


def encode_passes(passes: Iterable[RelayPass]) -> list[str]:
    return [each.to_bytes().hex() for each in passes]


def decode_passes(texts: Iterable[str]) -> tuple[RelayPass, ...]:
    """Undo `encode_passes`, or raise `ValueError`."""
    return tuple(RelayPass.from_bytes(bytes.fromhex(text)) for text in texts)


def read_relays(home: Path) -> tuple[RelayPass, ...]:
    """Return the current passes of a home. Raise `ConfigError` if their file is damaged."""
    return RelayList.load(home).passes


def save_relays(home: Path, relays: Sequence[RelayPass]) -> None:
    """Replace the passes of a home that has no roster."""
    RelayList.load_or_empty(home).replaced_by(relays).save(home)
