"""What `run`, `export` and `fleet` need for light devices: the choice of the mode by the ticket, and a gateway."""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from swarmp2p.common.file_names import DEVICE_DATABASE_FILE
from swarmp2p.common.identity import KEY_FILE
from swarmp2p.common.ticket_format import TicketFields, TicketKind, read_ticket_file
from swarmp2p.core.errors import ConfigError

if TYPE_CHECKING:
    from swarmp2p.apps.gateway.gateway import Gateway


def is_light(ticket: Path | None, home: Path, manifest: Path) -> bool:
    """Return whether the ticket is that of a light device or a reader. Without its file, the home decides."""
    if ticket is not None and os.path.isfile(ticket):  # A pipe could be read only once.
        with suppress(ConfigError):  # Both kinds of command report a damaged ticket.
            return TicketFields.read(read_ticket_file(ticket)).kind is TicketKind.LIGHT_DEVICE
    is_member = os.path.exists(home / KEY_FILE) and os.path.exists(manifest)
    return os.path.exists(home / DEVICE_DATABASE_FILE) and not is_member


def refuse_peer_options(allowed: Collection[str]) -> None:
    """Raise a usage error if the command line has any option other than those with the `allowed` parameter names."""
    context = click.get_current_context()
    for option in context.command.params:
        is_given = context.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE
        if is_given and isinstance(option, click.Option) and option.name not in ("ticket", "home", *allowed):
            raise click.UsageError(
                f"{option.opts[0]} does not apply to a light device or a reader, which runs no peer. Omit it."
            )


def load_gateway(model: Path) -> "Gateway":
    """Return a gateway for the tensors of a model's file."""
    from swarmp2p.apps.gateway.gateway import Gateway
    from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, rule_from_id
    from swarmp2p.peer.files.saved_models import read_model

    if not os.path.isfile(model):
        raise ConfigError(f"The gateway's model {model} does not exist.", "A gateway needs the swarm's initial model.")
    return Gateway(read_model(model, rule_from_id(DEFAULT_RULE_ID), "numpy"))
