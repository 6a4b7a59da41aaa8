"""The `swarmp2p fleet` command, which founds a swarm for edge devices and issues their tickets."""

from functools import partial
from pathlib import Path
from typing import Any

import click
import trio
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.home_chain import use_chain
from swarmp2p.cli.light_device import load_gateway
from swarmp2p.cli.run import exit_for_restart_on_error, open_peer_and_train_until_stopped
from swarmp2p.cli.run_output import create_run_output
from swarmp2p.cli.swarm_selection import choose_manifest, find_project
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import ConfigError, HomeLocked


@click.command("fleet")
@click.argument("names", nargs=-1, metavar="[DEVICE...]")
@click.option(
    "--devices",
    type=options.IntegerRange(1),
    help="Number of devices with a full peer, up to 255. They are named device-1, device-2 and so on. Raise the number to "
    "add devices.",
)
@click.option(
    "--light",
    multiple=True,
    metavar="NUMBER|NAME,...",
    help="Number of light devices, which are named light-1, light-2 and so on, or their names. The founder's node is then "
    "their gateway, and each DEVICE can be a further one. May be repeated.",
)
@click.option(
    "--reader",
    "readers",
    multiple=True,
    metavar="NAME,...",
    help="Names of readers, which can only download merged models and releases with `swarmp2p export`. May be repeated.",
)
@options.peer_home_option
@click.option(
    "--listen",
    multiple=True,
    metavar="ADDRESS",
    help="Host and port to listen on. Without --relay, the devices must be able to reach this port.  "
    "[default: 0.0.0.0:4001]",
)
@click.option(
    "--announce",
    multiple=True,
    metavar="ADDRESS",
    help="Public host and port that devices connect to, if different from --listen. Prefer a DNS name, because the "
    "devices store this address.",
)
@options.relay_option
@options.mdns_option
@options.make_rpc_url_option(
    help="RPC URL of a blockchain node. May be repeated.  [default: the URL in draft.toml, or an embedded "
    "blockchain on this machine]"
)
@click.option(
    "--validators/--no-validators",
    default=None,
    help="Run the blockchain on this machine and on the devices with a --seat, so that the fleet survives the loss of "
    "any one of four or more. With --no-validators, a new --experiment leaves the validators for an embedded blockchain.",
)
@click.option(
    "--seat",
    "seats",
    multiple=True,
    metavar="DEVICE",
    help="This device runs a validator. One that has already joined also needs `swarmp2p run --allow-validator`. May be "
    "repeated.  [default: new devices until there are four seats, or all devices of a fleet that moves]",
)
@click.option(
    "--days",
    type=options.NumberRange(0.0, 36_500, min_open=True),
    help="For new tickets: number of days until the device's membership expires.  [default: 365, renewed "
    "automatically in a swarm without an end, and always for a light device or a reader]",
)
@click.option(
    "--max-weight",
    type=options.IntegerRange(1, 2**32 - 1),
    help="For new tickets: maximum aggregation weight (number of samples) of the device.  [default: no limit, or 1000 "
    "for a light device]",
)
@click.option(
    "--ticket-days",
    type=options.IntegerRange(1, 3650),
    help="For new tickets: number of days within which the device must join.  [default: 30, or 365 for a light device "
    "or a reader]",
)
@click.option(
    "--renew", multiple=True, metavar="DEVICE", help="Withdraw this device's unused ticket and issue a new one."
)
@click.option(
    "--revoke",
    multiple=True,
    metavar="DEVICE",
    help="Make the other devices disconnect from this one and expel it, or end the access of a light device or a reader.",
)
@click.option(
    "--replace",
    multiple=True,
    metavar="DEVICE",
    help="Revoke this device's lost key, retire its seat, and write a new ticket with the same name.",
)
@click.option(
    "--extend",
    type=options.NumberRange(0.0, 36_500, min_open=True),
    metavar="DAYS",
    help="Renew the devices' memberships, so that they last for at least this many days from now.",
)
@click.option("--stop", is_flag=True, help="Make the devices end the training.")
@click.option(
    "--rollback",
    is_flag=False,
    flag_value="",
    metavar="[RELEASE|best|good]",
    help="Make the devices continue from a release, the best model, or the last good model, which they keep if the best "
    "one collapses.  [default: good if half of the devices have one, and else best]",
)
@click.option("--release", metavar="NAME", help="Give a model this name, under which all devices keep it.")
@click.option(
    "--model",
    metavar="best|latest|RELEASE|CID",
    help="For --release: the model to name.  [default: the best one, or the latest in a swarm without an end]",
)
@click.option(
    "--weight-limit",
    "weight_limits",
    type=(str, options.IntegerRange(0, 2**32 - 1)),
    multiple=True,
    metavar="DEVICE WEIGHT",
    help="Change the limit on this device's aggregation weight, or with 0, lift it. May be repeated.",
)
@click.option(
    "--delete-experiment",
    metavar="NAME",
    help="Make all devices delete this earlier experiment, with its models, releases and IPFS pins.",
)
@click.option(
    "--continue",
    "more_rounds",
    type=options.IntegerRange(0),
    is_flag=False,
    flag_value=0,
    metavar="[ROUNDS]",
    help="Make the devices continue a stopped swarm, for this many more rounds or up to its present limit.",
)
@click.option(
    "--members", is_flag=True, help="List the devices with their states, the progress of the orders, and the releases."
)
@click.option("--all", "lists_all", is_flag=True, help="For --members: list each light device, however many there are.")
@click.option(
    "--experiment",
    metavar="NAME",
    help="Run the swarm with this name for the same devices. A new name creates it from draft.toml.  [default: the one "
    "that ran last]",
)
@click.option(
    "--start-from",
    metavar="EXPERIMENT[:best|:RELEASE]",
    help="For a new --experiment: start from the latest or the best model of this earlier one, or from a release. The "
    "first one is named default. If the draft's model has other classes or layers, whatever fits is copied. With this "
    "option, --validators or --rpc, the devices follow by themselves.",
)
@click.option(
    "--recover",
    is_flag=True,
    help="After restoring an older backup: continue from the newest model that the devices can prove. This starts the "
    "fleet's node, or gives the order to the running one.",
)
@exit_for_restart_on_error()
def fleet_command(
    names: tuple[str, ...], devices: int | None, home: Path, listen: tuple[str, ...], announce: tuple[str, ...],
    rpc: tuple[str, ...], validators: bool | None, revoke: tuple[str, ...], extend: float | None, stop: bool,
    relay: tuple[str, ...] = (), mdns: bool = False, replace: tuple[str, ...] = (), rollback: str | None = None,
    more_rounds: int | None = None, members: bool = False, experiment: str | None = None, start_from: str | None = None,
    recover: bool = False, release: str | None = None, model: str | None = None,
    weight_limits: tuple[tuple[str, int], ...] = (), delete_experiment: str | None = None,
    light: tuple[str, ...] = (), readers: tuple[str, ...] = (), lists_all: bool = False, **ticket_options: Any,
) -> None:  # fmt: skip
    """Create a swarm for edge devices, and issue their tickets.

    Run this command in a directory with draft.toml and the initial model. It writes one ticket file for each DEVICE, or
    for a number of --devices, to tickets/. A device joins with `swarmp2p run MODULE:LEARNER --ticket FILE`. It runs its
    own learner, and accepts the swarm's settings without a review.

    For more than 255 devices, or for devices that are rarely online together, pass --light. Such a device runs the same
    command without a peer, and checks in at the founder's node or at another gateway.

    The command keeps running as the founder's node, which admits the devices and connects them, but does not train. You
    can stop it at any time, and run it again to resume. To add devices, run it with more names or a higher number, also
    while the node is running.

    --revoke, --replace, --extend, --weight-limit, --stop, --rollback, --continue, --release and --delete-experiment give an
    order to the running node. All but --replace and --release wait for its effect. With --home, they, --members and new
    tickets work from any directory, and for an app that calls SwarmPeer.create.
    """
    from swarmp2p.common.open_file_limit import raise_open_file_limit
    from swarmp2p.fleet.founder import FleetNodeOptions, add_tickets_to_running_fleet, can_start_node, plan_fleet
    from swarmp2p.fleet.founder_home import open_founder_records
    from swarmp2p.fleet.light_tickets import expand_light_names, split_names
    from swarmp2p.fleet.orders import FleetOrders, OrderRequest
    from swarmp2p.fleet.tickets import MAX_FLEET_DEVICES, TicketRequest
    from swarmp2p.peer import SwarmPeer

    folder, manifest, home = Path(), Path(MANIFEST_FILE), home.expanduser()
    if (devices or 0) > MAX_FLEET_DEVICES:
        raise click.UsageError(
            f"A fleet has at most {MAX_FLEET_DEVICES} --devices with a full peer. For more, pass --light {devices} instead."
        )
    names = (*names, *(f"device-{number + 1}" for number in range(devices or 0)))
    request = TicketRequest(names, light=expand_light_names(light), readers=split_names(readers), **ticket_options)
    if lists_all and not members:
        raise click.UsageError("--all needs --members.")
    orders = OrderRequest(revoke, replace, extend, stop, rollback, more_rounds, weight_limits, delete_experiment)
    if model is not None and release is None:
        raise click.UsageError("--model needs --release.")
    is_order = members or release is not None or orders != OrderRequest()
    node_options = FleetNodeOptions(listen, announce, rpc, validators, relay, experiment, mdns, start_from, recover)
    if recover and not is_order and not can_start_node(folder, home):
        _refuse_node_options()
        with unwrapped():
            trio.run(FleetOrders(choose_manifest(click.get_current_context()), home, echo).recover)
        return
    if is_order:
        if names or light or readers or node_options != FleetNodeOptions() or any(ticket_options.values()):
            raise click.UsageError("Orders and --members cannot be combined with devices or other options.")
        if stop + (rollback is not None) + (more_rounds is not None) > 1:
            raise click.UsageError("Pass only one of --stop, --rollback and --continue.")
        manifest = choose_manifest(click.get_current_context())
        with unwrapped():
            fleet = FleetOrders(manifest, home, echo)
            if release is not None:
                fleet.release(release, model)
            if orders != OrderRequest():
                trio.run(fleet.give, orders)
            if members:
                with use_chain(home, manifest):
                    trio.run(fleet.show_members, lists_all)
        return
    has_tickets = bool(names or light or readers or request.renew or request.seats)
    if has_tickets and (elsewhere := _find_swarm_elsewhere(home)) is not None:
        _refuse_node_options()
        with unwrapped():
            open_founder_records(elsewhere, home)
            # A fleet's tickets stay in one place, but an app's home is no place to look for them.
            is_app = elsewhere.parent == home.absolute()
            add_tickets_to_running_fleet(folder if is_app else elsewhere.parent, elsewhere, home, request, echo)
        return
    if find_project(folder) is not None:
        raise ConfigError(
            "This is a project folder with a training script, but the devices of a fleet run their own learner.",
            "Invite partners with `swarmp2p open`, or run `swarmp2p fleet` in another directory.",
        )
    with create_run_output("plain", as_json=False, manifest=manifest) as output, unwrapped():
        try:
            arguments, node = plan_fleet(folder, home, request, node_options, output.print_message)
        except HomeLocked:
            if not has_tickets:
                raise
            _refuse_node_options()
            add_tickets_to_running_fleet(folder, manifest, home, request, output.print_message)
            return
        raise_open_file_limit()
        learner = None if node.gateway_model is None else load_gateway(node.gateway_model)
        create = partial(SwarmPeer.create, learner=learner)
        run_with_safe_interrupts(
            open_peer_and_train_until_stopped, output, manifest, arguments, None, None, node, create
        )


def _find_swarm_elsewhere(home: Path) -> Path | None:
    """Return the manifest of the app or fleet that --home names, unless that is the one of this directory."""
    from swarmp2p.peer.hosting.home_description import find_manifest
    from swarmp2p.peer.hosting.node_settings import INVITATION_FILE

    is_named = click.get_current_context().get_parameter_source("home") is ParameterSource.COMMANDLINE
    # A key that has only been used with the manual commands can still found a fleet here.
    if not is_named or Path(MANIFEST_FILE).exists() or not (home / INVITATION_FILE).exists():
        return None
    found = find_manifest(home)
    return None if found is None or found.resolve() == Path(MANIFEST_FILE).resolve() else found


def _refuse_node_options() -> None:
    for name in ("listen", "announce", "rpc", "validators", "relay", "experiment", "mdns", "start_from"):
        if click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE:
            option = f"--{name.replace('_', '-')}"
            raise ConfigError(
                f"{option} cannot be applied, because the founder's node is already running, or is an app's.",
                f"Omit {option}, or stop a fleet's node first.",
            )
