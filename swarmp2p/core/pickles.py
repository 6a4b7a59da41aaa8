"""Support for stored pickles of records that have since gained or lost fields."""

from dataclasses import MISSING, fields
from typing import Any


def accepts_older_pickles[RecordT](cls: type[RecordT]) -> type[RecordT]:
    """Let a record be unpickled from a release that lacked its last fields."""

    def restore(record: Any, state: list[Any]) -> None:
        for index, data_field in enumerate(fields(record)):
            default = data_field.default if data_field.default_factory is MISSING else data_field.default_factory()
            object.__setattr__(record, data_field.name, state[index] if index < len(state) else default)

    cls.__setstate__ = restore  # type: ignore[attr-defined]
    return cls
