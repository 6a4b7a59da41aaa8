"""The loop that keeps a dashboard on the swarm that its home is in now.

A home gets another contract with a new experiment, a move or a recovery. Everything that the dashboard knows belongs to
one contract, so the loop then cancels its readers, empties the state and starts them again.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.member_names import names_file
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ChainUnreachable, SwarmError
from swarmp2p.peer.hosting.chain_hint import add_home_hint
from swarmp2p.peer.hosting.home_description import find_manifest
from swarmp2p.peer.status.status_file import wait_for_fresh_status
from swarmp2p.reporting.state import (
    LOCAL_PEER_POLL_INTERVAL,
    ChainOutageHandler,
    DashboardState,
    open_chain_state_reader,
    poll_local_peer_files,
)

_log = logging.getLogger(__name__)


class HomeFollower:
    """The owner of a running dashboard's state.

    Args:
        state: The state to update. Its swarm need not be founded yet.
        home: The local peer's home, which need not exist.
        manifest_file: The path of the manifest, whose contents may change.
        create_state: Returns an empty state for the manifest at a path.
        names: The file with the members' names, if it is not the one beside the manifest.
        asks_home: Whether the home has named the manifest, and may name another one later.
        expects_other_chain: See `ChainOutageHandler`.
    """

    def __init__(
        self,
        state: DashboardState,
        home: Path,
        manifest_file: Path,
        create_state: Callable[[Path], DashboardState],
        *,
        names: Path | None = None,
        asks_home: bool = False,
        expects_other_chain: bool = False,
    ) -> None:
        self._state = state
        self._home = home
        self._manifest_file = manifest_file
        self._create_state = create_state
        self._names = names
        self._asks_home = asks_home
        self._expects_other_chain = expects_other_chain
        self.outage = self._create_outage_handler()

    def read_peer(self) -> None:
        """Ask the peer for its status, so that the first page does not show an old one. This call blocks."""
        state = self._state
        own = wait_for_fresh_status(self._home, state.manifest.contract)
        with state.writing():
            state.own = own

    async def run(self) -> None:
        """Keep the state up to date until cancelled."""
        state = self._state
        while True:
            await trio.to_thread.run_sync(self._read_experiment_name)
            async with trio.open_nursery() as nursery:
                names = self._names or names_file(self._manifest_file)
                nursery.start_soon(poll_local_peer_files, state, self._home, names, self._manifest_file)
                if state.manifest.founded:
                    nursery.start_soon(self._follow_chain)
                while (found := await trio.to_thread.run_sync(self._find_other_swarm)) is None:
                    await trio.sleep(LOCAL_PEER_POLL_INTERVAL)
                nursery.cancel_scope.cancel()
            self._manifest_file, empty = found
            if state.manifest.founded and empty.manifest.metric.name != state.manifest.metric.name:
                empty.alone = None  # The baseline on the command line was a value of the earlier metric.
            state.replace_with(empty)
            self.outage = self._create_outage_handler()

    async def _follow_chain(self) -> None:
        async with open_chain_state_reader(self._state) as reader:
            await reader.follow(self.outage)

    def _create_outage_handler(self) -> ChainOutageHandler:
        def explain(error: ChainUnreachable) -> ChainUnreachable:
            return add_home_hint(error, self._home, self._manifest_file)

        return ChainOutageHandler(
            self._state, self._home, explain=explain, expects_other_chain=self._expects_other_chain
        )

    def _read_experiment_name(self) -> None:
        with suppress(SwarmError, OSError):
            current = find_manifest(self._home)
            if current is not None and current.samefile(self._manifest_file):
                name = current_experiment(self._home)
                with self._state.writing():
                    self._state.experiment = name

    def _find_other_swarm(self) -> tuple[Path, DashboardState] | None:
        try:
            path = (self._asks_home and find_manifest(self._home)) or self._manifest_file
            terms = load_manifest(path)
            if terms.founded and _locate(terms) != _locate(self._state.manifest):
                return path, self._create_state(path)
        except (SwarmError, OSError) as error:  # A home has no manifest between two experiments.
            _log.debug("Could not read the swarm's manifest: %s", error)
        return None


def _locate(terms: Manifest) -> object:
    return terms.chain_id, terms.contract, terms.rpc
