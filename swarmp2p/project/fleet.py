"""The founder's side of `swarmp2p fleet`, which founds a swarm for devices that run their own learner.

The founder's node is an observer: it does not train, and no round waits for it. It answers the devices' tickets, gives
them the initial model, and connects them to the blockchain and to each other.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import trio
from multiformats import CID

from swarmp2p.common.files import read_toml, write_atomically
from swarmp2p.common.home import KEY_FILE, Home, generate_and_save_member_key, key_of
from swarmp2p.common.identity import Key
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.ports import free_ports
from swarmp2p.common.project_dir import (
    BEST_MODEL_FILE,
    DRAFT_MANIFEST_FILE,
    MANIFEST_FILE,
    ProjectDir,
    write_file_readable_by_others,
)
from swarmp2p.control.admin.founding import Founded, deploy_swarm, invite
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_draft, load_manifest, render
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import Phase
from swarmp2p.peer import Round, SwarmPeer
from swarmp2p.peer.chain_watcher import retry_until_chain_reachable
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.local_chain import run_embedded_chain
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NODE_SETTINGS_FILE, NodeSettings
from swarmp2p.peer.hosting.ticket_server import TicketServer
from swarmp2p.project.fleet_tickets import FleetTickets, TicketRequest
from swarmp2p.project.open import DEFAULT_LISTEN_ADDRESSES, EMBEDDED_CHAIN_WARNING
from swarmp2p.project.proposal_download import MAX_MEMBERSHIP_DAYS

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FleetNodeOptions:
    """The options of `swarmp2p fleet` for the founder's node. An empty value keeps the setting from an earlier run."""

    listen: Sequence[str] = ()
    announce: Sequence[str] = ()
    rpc: Sequence[str] = ()


@contextmanager
def open_fleet(
    folder: Path, home: Path, request: TicketRequest, options: FleetNodeOptions, report: Callable[[str], None]
) -> Iterator["FleetNodeServices"]:
    """Found the fleet's swarm if necessary, record the requested tickets, and run an embedded chain during the block.

    Every step is stored, so an interrupted call can be repeated.

    Args:
        folder: The directory with `draft.toml`, to which `swarm.toml` and the tickets are written.
        home: The founder's home directory. A key is created in it if there is none.
        request: The tickets to issue.
        options: The addresses of the founder's node and of the blockchain.
        report: Prints a message for the user.

    Yields:
        The services to run alongside the founder's peer.

    Raises:
        HomeLocked: If the founder's node is already running.
        ConfigError: If the draft or an option is invalid, or the folder belongs to another kind of swarm.
    """
    is_founded = _require_fleet_folder(folder, home)
    if not (home / KEY_FILE).exists():
        generate_and_save_member_key(home)
    with Home.open(home) as opened:
        stored, tickets = NodeSettings.load(home), FleetTickets(folder, home, report)
        if is_founded and options.rpc and [*options.rpc] != stored.rpc:
            raise ConfigError(
                "--rpc cannot be changed, because the swarm has already been created.",
                f"To use other nodes of the same blockchain, edit `rpc` in {MANIFEST_FILE}.",
            )
        settings = stored.with_addresses(options.listen or stored.listen or DEFAULT_LISTEN_ADDRESSES, options.announce)
        settings = replace(settings, rpc=[*(options.rpc or stored.rpc)]).with_default_port()
        settings.listen_addresses(str(opened.key.peer_id))  # An invalid address is refused before it is stored.
        planned, draft = tickets.plan(request), None
        if not is_founded:
            draft = _load_fleet_draft(folder / DRAFT_MANIFEST_FILE, opened.key, len(planned))
            urls = settings.rpc or draft.rpc
            settings = replace(settings, chain_port=0 if urls else settings.chain_port or free_ports(1)[0])
            draft = replace(draft, rpc=(*(urls or [f"http://127.0.0.1:{settings.chain_port}"]),))
        settings.save(home)
    with run_embedded_chain(home) as hosts_chain:
        with Home.open(home) as opened:
            terms = trio.run(_found_and_invite_founder, folder, opened, draft)
        tickets.store(planned)
        yield FleetNodeServices(folder, home, terms, report, warning=EMBEDDED_CHAIN_WARNING * hosts_chain)


def add_tickets_to_running_fleet(
    folder: Path, home: Path, request: TicketRequest, report: Callable[[str], None]
) -> None:
    """Issue tickets while the founder's node is running. That node accepts them at once.

    Raises:
        ConfigError: If the request is invalid, or the node has not published its address yet.
    """
    addresses: Sequence[str] = ()
    key, tickets = key_of(home), FleetTickets(folder, home, report)

    async def read_addresses() -> Sequence[str]:
        async with open_verified_contract_client(folder / MANIFEST_FILE, Key.generate()) as (contract, _):
            return (await contract.addresses()).get(key.address, ())

    if _require_fleet_folder(folder, home):
        addresses = trio.run(read_addresses)
    if not addresses:
        raise ConfigError("The fleet's node is still starting.", "Try again once it has written the first tickets.")
    tickets.store(tickets.plan(request))
    tickets.write_files(load_manifest(folder / MANIFEST_FILE).name, key, addresses)


def _require_fleet_folder(folder: Path, home: Path) -> bool:
    """Return whether the fleet's swarm has been founded. Raise `ConfigError` if `folder` or `home` has another use."""
    if ProjectDir.detect(folder) is not None:
        raise ConfigError(
            "This is a project folder with a training script, but the devices of a fleet run their own learner.",
            "Invite partners with `swarmp2p open`, or run `swarmp2p fleet` in another directory.",
        )
    if not (folder / MANIFEST_FILE).exists():
        if (home / INVITATION_FILE).exists():
            raise ConfigError(
                f"The home directory {home} belongs to a swarm whose {MANIFEST_FILE} is not in this directory.",
                "Run the command in that swarm's directory, or pass a new directory with --home.",
            )
        return False
    founders = load_manifest(folder / MANIFEST_FILE).founders
    if not (home / NODE_SETTINGS_FILE).exists() or founders != (key_of(home).address,):
        raise ConfigError(
            f"The swarm in {MANIFEST_FILE} was not created by `swarmp2p fleet` with the home directory {home}.",
            "Pass the fleet's home directory with --home, or invite members to this swarm with `swarmp2p invite`.",
        )
    return True


def _load_fleet_draft(path: Path, founder: Key, devices: int) -> Manifest:
    """Load a draft, and fill in its only founder and the number of devices for which the first round waits."""
    hint = "Write one with the swarm's name, purpose, initial model and rounds, as in examples/node/draft.toml."
    members, founders = (
        read_toml(path, "a draft of swarm.toml", hint).get("members", {}),
        [f"0x{founder.address.hex()}"],
    )
    if isinstance(members, dict):
        if "founders" in members:
            raise ConfigError(
                f"{path} lists `founders`, but the only founder of a fleet is the key in your home directory.",
                "Remove `founders` from the [members] section.",
            )
        # The first round has no timeout, so it must not wait for a device that never comes.
        members = {"initial": devices // 2 + 1, "founders": founders} | members
    draft = load_draft(path, {"members": members})
    if draft.program_folder is not None or draft.min_stake:
        raise ConfigError(
            f"{path} names a training script or a stake, but the devices of a fleet review nothing and accept neither.",
            "Remove `program.folder` and `rewards.min_stake`, or invite partner sites with `swarmp2p open`.",
        )
    if draft.initial_members > devices:
        raise ConfigError(
            f"The first round would wait for {draft.initial_members} devices, but the fleet has only {devices}.",
            f"Issue more tickets, or lower `initial` in the [members] section of {path}.",
        )
    return draft


async def _found_and_invite_founder(folder: Path, home: Home, draft: Manifest | None) -> Manifest:
    """Deploy the swarm if there is a `draft`, make sure that the founder has an invitation, and return the manifest."""

    def write(founded: Founded) -> None:
        write_file_readable_by_others(folder / MANIFEST_FILE, render(founded.manifest))

    if draft is not None:
        model = folder / (draft.genesis_file or "")
        await retry_until_chain_reachable(lambda: deploy_swarm(draft, home, model, write=write))
    terms, key = load_manifest(folder / MANIFEST_FILE), home.key
    if not (home.path / INVITATION_FILE).exists():
        with_names(names_file(folder / MANIFEST_FILE), {f"0x{key.address.hex()}": NodeSettings().name})
        # The devices depend on this node, so its membership must outlast theirs.
        invitation = await retry_until_chain_reachable(
            lambda: invite(terms, key, key.address, max_weight=0, days=MAX_MEMBERSHIP_DAYS)
        )
        write_atomically(home.path / INVITATION_FILE, invitation.to_json().encode())
    return terms


class FleetNodeServices:
    """The ticket server and the other services that run alongside the peer of a fleet's founder.

    Args:
        folder: The directory with `swarm.toml`.
        home: The founder's home directory.
        terms: The manifest of the swarm.
        report: Prints a message for the user.
        warning: A message to print after the tickets, or an empty string.
    """

    study_run = None

    def __init__(self, folder: Path, home: Path, terms: Manifest, report: Callable[[str], None], warning: str) -> None:
        self._folder, self._home, self._terms, self._report, self._warning = folder, home, terms, report, warning

    def attach(self, peer: SwarmPeer, nursery: trio.Nursery) -> None:
        """Start answering tickets, and write their files. Call this as soon as the peer is open."""
        ctx = peer.context
        assert ctx.tls is not None
        server = TicketServer(self._folder / MANIFEST_FILE, self._home, ctx.key, self._terms, self._report)
        server.set_founded(self._terms, ctx.contract, ctx.clock)
        server.attach(ctx.tls.relay)
        server.mark_joined(member.owner for member in ctx.view.members)
        nursery.start_soon(self._mark_used_tickets, ctx, server)
        FleetTickets(self._folder, self._home, self._report).write_files(self._terms.name, ctx.key, peer.multiaddrs)
        if not ctx.view.merged_rounds:
            self._report(f"Training starts when {self._terms.initial_members} of the devices have joined.")
        if self._warning:
            self._report(self._warning)

    async def _mark_used_tickets(self, ctx: Context, server: TicketServer) -> None:
        marked: set[bytes] = set()
        while True:
            changed, owners = ctx.next_change_event(), {member.owner for member in ctx.view.members}
            if owners != marked:
                try:
                    await trio.to_thread.run_sync(server.mark_joined, owners)
                except (SwarmError, OSError) as error:
                    _log.warning("Could not record which devices have joined: %s", error)
                marked = owners
            await changed.wait()

    def on_merged(self, round_: Round, best: CID) -> None:
        """Do nothing, because the founder has no learner."""

    async def on_stopped(self, peer: SwarmPeer) -> bool:
        """Export the best model, and keep serving the devices. Return True once they have reopened the swarm."""
        await peer.export(self._folder / BEST_MODEL_FILE)
        self._report(
            f"Saved the best model to {BEST_MODEL_FILE}. Devices that are late can still fetch it from this node "
            f"until you press Ctrl-C."
        )
        while peer.context.view.phase is Phase.STOPPED:
            await peer.context.wait_for_new_view()
        return True
