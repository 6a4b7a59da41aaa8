"""The conversion of the paths among a peer's arguments, so that a later `os.chdir` does not change their meaning."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from swarmp2p.common.files import anchor_path

_PATH_ARGUMENTS = ("home", "manifest", "invitation", "local_model", "initial_model", "draft")


def is_ticket_file(ticket: object) -> bool:
    """Return whether the argument `ticket` is the path of a file, as opposed to a ticket's text."""
    if isinstance(ticket, str):
        return ticket.endswith((".ticket", ".txt")) or os.path.isfile(ticket)
    return isinstance(ticket, os.PathLike)


def anchor_ticket(ticket: str | Path | None) -> str | Path | None:
    """Apply `anchor_path` to the path of a ticket's file, and return a ticket's text unchanged."""
    return anchor_path(ticket) if is_ticket_file(ticket) else ticket


def anchor_path_arguments[ArgumentsT: Mapping[str, Any]](arguments: ArgumentsT) -> ArgumentsT:
    """Return a copy of the keyword arguments of a peer or a callback, with `anchor_path` applied to each path."""
    anchored: dict[str, Any] = {
        name: anchor_path(value) if name in _PATH_ARGUMENTS else value for name, value in arguments.items()
    }
    if "ticket" in anchored:
        anchored["ticket"] = anchor_ticket(anchored["ticket"])
    if isinstance(create := anchored.get("create"), Mapping):
        anchored["create"] = anchor_path_arguments(create)
    if isinstance(draft := anchored.get("draft"), Mapping):
        anchored["draft"] = _anchor_initial_model(draft)
        if isinstance(model := draft.get("model"), Mapping):
            anchored["draft"]["model"] = _anchor_initial_model(model)
    return cast(ArgumentsT, anchored)


def _anchor_initial_model(table: Mapping[str, Any]) -> dict[str, Any]:
    names = [name for name in ("file", "initial_model") if isinstance(table.get(name), str | Path)]
    return {**table, **{name: str(anchor_path(table[name])) for name in names}}
