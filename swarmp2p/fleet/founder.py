"""The founder's side of `swarmp2p fleet`, which founds a swarm for devices that run their own learner.

The founder's node is an observer: it does not train, and no round waits for it. It answers the devices' tickets, gives
them the initial model, and connects them to the blockchain and to each other. In a fleet of light devices, it is their
first gateway instead.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import trio
from multiformats import CID

from swarmp2p.common.default_outputs import install_output, staging_path
from swarmp2p.common.experiment_names import current_experiment, find_experiment_files
from swarmp2p.common.file_names import BEST_MODEL_FILE, DRAFT_MANIFEST_FILE, INITIAL_MODEL_FILE, MANIFEST_FILE
from swarmp2p.common.home import Home, key_of
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.draft import Draft
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.program import MIN_VALIDATORS
from swarmp2p.core.errors import ConfigError, HomeLocked, SwarmError
from swarmp2p.core.types import Phase
from swarmp2p.fleet.founder_home import ask_contract
from swarmp2p.fleet.tickets import FleetTickets, TicketRequest
from swarmp2p.ml.auto_method.model_files import match_method
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer import Round, SwarmPeer
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.peer.hosting.creating import load_own_swarm
from swarmp2p.peer.hosting.experiments import has_experiment, is_switch_unfinished, select_experiment
from swarmp2p.peer.hosting.home_description import is_usual_manifest
from swarmp2p.peer.hosting.home_repair import repair_home
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.hosting.local_chain import EMBEDDED_CHAIN_WARNING
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NodeSettings, open_or_create_home
from swarmp2p.peer.hosting.start_model import parse_start_from
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket
from swarmp2p.peer.status.status_text import list_first_names

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FleetNodeOptions:
    """The options of `swarmp2p fleet` for the founder's node. An empty value keeps the setting from an earlier run."""

    listen: Sequence[str] = ()
    announce: Sequence[str] = ()
    rpc: Sequence[str] = ()
    validators: bool | None = None
    relay: Sequence[str] = ()
    experiment: str | None = None
    mdns: bool = False
    """Unlike the others, this applies to one run only."""
    start_from: str | None = None
    recover: bool = False


def can_start_node(folder: Path, home: Path) -> bool:
    """Return whether a home is that of the fleet in `folder`, and no peer is using it."""
    try:
        with Home.open(home, create=False):
            is_app = (home / MANIFEST_FILE).exists()
            return not is_app and ((folder / MANIFEST_FILE).exists() or is_usual_manifest(home, folder / MANIFEST_FILE))
    except HomeLocked:
        return False


def plan_fleet(
    folder: Path, home: Path, request: TicketRequest, options: FleetNodeOptions, report: Callable[[str], None]
) -> tuple[CreateKeywords, "FleetNodeServices"]:
    """Check a request, and return the arguments of `SwarmPeer.create` and the services that then issue the tickets.

    Args:
        folder: The directory with `draft.toml`, to which `swarm.toml` and the tickets are written.
        home: The founder's home directory. A key is created in it if there is none.
        request: The tickets to issue.
        options: The addresses of the founder's node, and its blockchain.
        report: Prints a message for the user.

    Raises:
        HomeLocked: If the founder's node is already running.
        ConfigError: If the draft or an option is invalid, or the folder belongs to another kind of swarm.
    """
    repair_home(home, folder / MANIFEST_FILE)
    with open_or_create_home(home) as opened:
        if is_switch_unfinished(home, folder / MANIFEST_FILE) and is_usual_manifest(home, folder / MANIFEST_FILE):
            select_experiment(home, folder / MANIFEST_FILE, None)
        is_first = not has_experiment(home, folder / MANIFEST_FILE, None)
        current = rounds = None
        if is_first or (folder / MANIFEST_FILE).exists():
            current = load_own_swarm(folder / MANIFEST_FILE, home, opened.key.address)
        is_new = not has_experiment(home, folder / MANIFEST_FILE, options.experiment)
    tickets = FleetTickets(folder, home, report)
    files = None if is_new else find_experiment_files(home, options.experiment)
    if files is not None:
        _refuse_light_devices_at_observer(files, request)
    is_gateway = (bool(request.light) or tickets.has_light_devices()) and not (files and _is_observer(files))
    if current is not None and options.experiment in (None, current_experiment(home)):
        rounds = _review_draft(folder / DRAFT_MANIFEST_FILE, current, home, is_gateway=is_gateway)
    stored = NodeSettings.load(home)
    has_validators = options.validators
    if has_validators is None:
        has_validators = bool(stored.genesis) and not is_first and not (is_new and options.rpc)
    planned = tickets.plan(request, has_validators=has_validators)
    arguments = CreateKeywords(
        home=home, manifest=folder / MANIFEST_FILE, listen=options.listen, announce=options.announce,
        on_message=report, mdns=options.mdns, experiment=options.experiment, start_from=options.start_from,
        recover=options.recover,
    )  # fmt: skip
    tickets.offer_seats(request.seats)
    if options.validators is not None:
        arguments["validators"] = options.validators
    if rounds is not None:
        arguments["rounds"] = rounds
    if options.rpc:
        arguments["rpc"] = options.rpc
    if options.relay:
        arguments["relay"] = options.relay
    if is_new and (options.start_from is None or (folder / DRAFT_MANIFEST_FILE).exists()):
        arguments["draft"] = folder / DRAFT_MANIFEST_FILE
    devices = sum(not issued.is_revoked for issued in planned.values()) + is_gateway
    if is_new and options.start_from is None:
        arguments["members"] = _count_initial_devices(folder / DRAFT_MANIFEST_FILE, devices)
    elif is_new and current is not None:
        # A fleet that has grown since its trial needs the protections of its new size.
        has_grown = _majority_of(devices) > current.initial_members
        if has_grown and not Draft.read(arguments.get("draft")).states("members"):
            arguments["members"] = _majority_of(devices)
    model = _find_gateway_model(home, files, arguments) if is_gateway else None
    return arguments, FleetNodeServices(folder, tickets, request, planned, model, report)


def _is_observer(files: Path) -> bool:
    """Return whether the founder has joined the experiment in the directory `files` without training."""
    return (files / INVITATION_FILE).exists() and not Invitation.load(files / INVITATION_FILE).invite.max_weight


def _refuse_light_devices_at_observer(files: Path, request: TicketRequest) -> None:
    if request.light and _is_observer(files):
        raise ConfigError(
            "Light devices need the founder as their gateway, but it has joined this swarm without training.",
            "Stop its node, and add --experiment NAME for a new swarm. To keep the model, also pass --start-from.",
        )


def _find_gateway_model(home: Path, files: Path | None, arguments: CreateKeywords) -> Path:
    """Return a file with the tensors of the swarm's model."""
    if files is not None:
        stored = [files / INITIAL_MODEL_FILE, *(path for _, path in list_saved_models(files, "latest"))]
        return next(filter(Path.exists, stored), stored[0])
    start_from = arguments.get("start_from")
    stated = SwarmDraft({"draft": arguments.get("draft"), "start_from": start_from})
    if start_from is None:
        assert stated.draft.initial_model is not None
        return stated.draft.initial_model
    return stated.method_file or _find_gateway_model(
        home, find_experiment_files(home, parse_start_from(start_from)[0]), arguments
    )


def _review_draft(path: Path, stored: Manifest, home: Path, *, is_gateway: bool) -> int | None:
    """Return the draft's number of rounds if that applies, and warn of its other changes. A fleet also resumes without it."""
    if not path.exists():
        return None
    try:
        stated = SwarmDraft({"draft": path})
        origin = RosterFile(home, stored.founders[0]).current.origin_of(stored.contract)
        has_model = (file := stated.draft.initial_model) is None or file.exists()
        first = home / INITIAL_MODEL_FILE
        with TemporaryDirectory(prefix="swarmp2p-") as scratch:
            if is_gateway and file is not None and has_model:  # A gateway has dropped the tensors of the method `auto`.
                plain = match_method(file, read_schema(first), Path(scratch, first.name))
                stated = SwarmDraft({"draft": path, "initial_model": plain})
            differences = [*stated.differences_from(stored, first, origin)] if has_model else []
        stated.warn_of_late_facts(stored)
    except (SwarmError, OSError) as error:
        _log.warning("The fleet resumes without %s, which cannot be compared with its swarm: %s", path, error)
        return None
    if differences:
        _log.warning(
            "The fleet resumes its swarm, to which the changes in %s do not apply: %s. To train with them, pass a new "
            "name as --experiment. To keep the model and the devices, add --start-from %s",
            path,
            "; ".join(differences),
            current_experiment(home),
        )
    return stated.rounds if (stated.rounds or 0) >= origin.earlier_merges + stored.max_rounds else None


def add_tickets_to_running_fleet(
    folder: Path, manifest: Path, home: Path, request: TicketRequest, report: Callable[[str], None]
) -> None:
    """Issue tickets while the founder's node or app is running, and write their files to `folder`. They work at once.

    Raises:
        ConfigError: If the request is invalid, or the node has not published its address yet.
    """
    addresses: Sequence[str] = ()
    key, tickets = key_of(home), FleetTickets(folder, home, report)
    if load_own_swarm(manifest, home, key.address):
        addresses = trio.run(ask_contract, manifest, SwarmContract.addresses).get(key.address, ())
    if not addresses:
        raise ConfigError("The fleet's node is still starting.", "Try again once it has written the first tickets.")
    _refuse_light_devices_at_observer(home, request)
    tickets.store(tickets.plan(request, has_validators=bool(NodeSettings.load(home).genesis)))
    tickets.store_light(request)
    tickets.offer_seats(request.seats)
    tickets.write_files(load_manifest(manifest).name, key, addresses)


def _majority_of(devices: int) -> int:
    """Return the default size of the first round, which has no timeout and must not wait for a device that never comes."""
    return devices // 2 + 1


def _count_initial_devices(draft: Path, devices: int) -> int:
    """Return the number of devices for which the first round waits."""
    hint = "Write one with the swarm's name, purpose, initial model and rounds, as in examples/node/draft.toml."
    initial: int = Draft.read(draft, hint).value("members", _majority_of(devices))
    if initial > devices:
        raise ConfigError(
            f"The first round would wait for {initial} devices, but the fleet has only {devices}.",
            f"Issue more tickets, or lower `initial` in the [members] section of {draft}.",
        )
    return initial


class FleetNodeServices:
    """The files and messages with which `swarmp2p fleet` accompanies the founder's peer.

    Args:
        folder: The directory with `swarm.toml`.
        tickets: The fleet's tickets.
        request: The requested tickets.
        planned: The members' tickets to issue once the swarm exists.
        gateway_model: If the founder is a gateway, a file with the tensors of the swarm's model.
        report: Prints a message for the user.
    """

    study_run = None

    def __init__(
        self,
        folder: Path,
        tickets: FleetTickets,
        request: TicketRequest,
        planned: dict[str, IssuedInvitationTicket],
        gateway_model: Path | None,
        report: Callable[[str], None],
    ) -> None:
        self._folder = folder
        self._tickets = tickets
        self._request = request
        self._planned = planned
        self.gateway_model = gateway_model
        self._report = report

    def attach(self, peer: SwarmPeer, nursery: trio.Nursery) -> None:
        """Issue the tickets, and write their files. Call this as soon as the peer is open."""
        ctx = peer.context
        self._tickets.store(self._planned)
        self._tickets.store_light(self._request)
        self._tickets.write_files(ctx.manifest.name, ctx.site.key, peer.multiaddrs)
        count = ctx.manifest.initial_members
        if self.gateway_model is not None:
            others = f" The first round needs {count} gateways." if count > 1 and not ctx.view.merged_rounds else ""
            self._report(f"This node is a gateway, at which the light devices check in.{others}")
        elif not ctx.view.merged_rounds:
            self._report(f"Training starts when {count} of the devices {'has' if count == 1 else 'have'} joined.")
        settings = NodeSettings.load(ctx.site.home.path)
        if settings.chain_port:
            self._report(EMBEDDED_CHAIN_WARNING)
        elif settings.genesis:
            roster = ctx.site.roster.current
            seats = [settings.name] + [
                name
                for name, issued in self._planned.items()
                if (issued.seat or issued.address in roster.offered_seats) and not issued.is_revoked
            ]
            if untaken := sorted(roster.names[key] for key in roster.offered_seats - roster.seated - roster.revoked):
                self._report(
                    f"These take their seats once they run with --allow-validator: {list_first_names(untaken)}."
                )
            self._report(
                f"The seats of the validators are for {join_with_and(seats)}. The fleet survives the loss of this machine "
                f"once {MIN_VALIDATORS} are running, if they have a relay or another of them accepts connections."
            )

    def on_merged(self, round_: Round, best: CID) -> None:
        """Do nothing, because the founder has no data."""

    async def on_stopped(self, peer: SwarmPeer) -> bool:
        """Export the model, and keep serving the devices. Return True once they have reopened the swarm."""
        path = self._folder / BEST_MODEL_FILE
        with staging_path(path) as staged:
            await peer.export(staged)
            await trio.to_thread.run_sync(install_output, staged, path, peer.context.site.home.path, "move aside")
        label = peer.context.manifest.default_model if peer.result.is_best_judged else "latest"
        self._report(
            f"Saved the {label} model to {BEST_MODEL_FILE}. Devices that are late can still fetch it from this node "
            f"until you press Ctrl-C."
        )
        while peer.context.view.phase is Phase.STOPPED:
            await peer.context.wait_for_new_view()
        return True
