"""The dashboard's current knowledge of a swarm, from its chain and from the status of a peer on this machine."""

import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.experiment_names import DEFAULT_EXPERIMENT
from swarmp2p.common.identity import Key
from swarmp2p.common.member_names import read_names
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.audit.record import Record
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import IncrementalEventReader
from swarmp2p.control.chain.json_rpc import from_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest, template_text
from swarmp2p.control.validator.health import ChainHealth, read_chain_health
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import SwarmContractEvent
from swarmp2p.core.contributions import Contribution, Invitee, describe_shortfall
from swarmp2p.core.errors import ChainUnreachable, SwarmError
from swarmp2p.core.handover import EarlierTraining
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.training_summary import ModelSummary, TrainingSummary
from swarmp2p.core.types import NO_ADDRESS, Address
from swarmp2p.ml.boosting.model import Stage
from swarmp2p.money.earnings import PayStatement
from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore, Statement
from swarmp2p.peer.files.role_file import KnownRoles
from swarmp2p.peer.files.roster_file import read_earlier_training, read_roster_names
from swarmp2p.peer.hosting.invitees import read_invitees
from swarmp2p.peer.status.status_file import NodeState, read_node_state, read_status
from swarmp2p.programs.program_kinds import kind_in
from swarmp2p.programs.project_dir import BASELINE_METRICS_FILE, StatusMessageWithHints, read_dashboard_status_messages
from swarmp2p.reporting.fit_stage import read_saved_stage
from swarmp2p.reporting.history import SwarmHistory
from swarmp2p.reporting.local_metrics import read_local_metrics
from swarmp2p.reporting.record_follower import RecordFollower
from swarmp2p.reporting.round_wait import RoundWait


@dataclass
class DashboardState:
    """All data that the dashboard shows.

    Other threads hold `lock` while they read it, and changes are made inside `writing`.
    """

    manifest: Manifest
    names: Mapping[Address, str] = field(default_factory=dict)
    past: SwarmHistory = field(default_factory=SwarmHistory)
    """The swarm's history, rebuilt from its contract events."""
    view: View | None = None
    """The contract's latest state, or None before the first read."""
    domain: bytes = b""
    """The swarm's EIP-712 domain separator."""
    money: PayStatement | None = None
    """The treasury's totals and each account's earnings, or None if there are no rewards or they have not been read yet."""
    own: Mapping[str, Any] | None = None
    """The status that the peer on this machine reports (see `peer.status.status_file`), or None if there is none."""
    chain_health: ChainHealth | None = None
    """What the validator on this machine sees, or None if none is running."""
    statements: Sequence[Statement[Any]] = ()
    """The members' signed statements about their test results, as far as the local peer's home has them."""
    notices: Sequence[StatusMessageWithHints] = ()
    """The status messages of the local `open`, `accept` or `run` command, such as which partners it is waiting for."""
    balance: int | None = None
    """The balance of the local peer's account in wei."""
    trouble: str = ""
    """The error that keeps the state from being refreshed, or an empty string."""
    version: int = 0
    """A counter that increases with every change."""
    alone: float | None = None
    """The metric of the viewer's model trained without the swarm, as a baseline."""
    closed: bool = False
    """Whether the dashboard has shut down, so that no more updates will follow."""
    record: Record | None = None
    """The local record from which the history was read, or None if it came from the chain."""
    lock: threading.Lock = field(default_factory=threading.Lock)
    fit_stage: Stage | None = None
    """The stage of the home's latest model, if the swarm fits the default model for tables."""
    has_best_model: bool = True
    """Whether the project's program lets the members choose a best model. Built-in statistics do not."""
    own_metrics: Mapping[str, float] = field(default_factory=dict)
    """The metric that the local peer has measured, by the model's CID."""
    wait: RoundWait = field(default_factory=RoundWait)
    roles: KnownRoles = field(default_factory=KnownRoles)
    invitees: Sequence[Invitee] = ()
    """The sites that were asked to train, as far as the local peer's home has them."""
    earlier: EarlierTraining = field(default_factory=EarlierTraining)
    """What the contract has inherited, as far as the local peer's home knows."""
    experiment: str = DEFAULT_EXPERIMENT
    """The name under which the local peer's home knows the swarm."""
    node_state: NodeState = "stopped"
    """The state of the local node, which explains why `own` is not running."""
    read_at: float = 0.0
    """The Unix time at which the chain last answered."""
    is_read_once: bool = False
    """Whether a command reads the state once, so that old rounds need not stay in memory."""

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Hold the lock while the block changes the state, and then increment `version`."""
        with self.lock:
            yield
            self.version += 1

    def replace_with(self, other: "DashboardState") -> None:
        """Forget this swarm, and show that of `other`. No task may be updating the state."""
        with self.writing():
            vars(self).update(vars(other), lock=self.lock, version=self.version, closed=self.closed)

    def create_history(self) -> SwarmHistory:
        """Return an empty history of this swarm."""
        return SwarmHistory(only_votes=self.manifest.only_votes, is_paged=self.is_read_once)

    def set_history(self, history: SwarmStateAndHistory, record: Record | None = None) -> None:
        """Show a history that an audit has read from the chain, or from the local record `record`."""
        past = self.create_history()
        past.apply_records(history.records, history.checkpoint)
        with self.writing():
            self.past, self.view, self.domain, self.record = past, history.view, history.domain, record

    def read_home(self, home: Path) -> None:
        """Read the local peer's status and the members' signed test results from the peer's directory `home`."""
        own, store = read_status(home, self.manifest.contract), EvaluationStatementStore(home, self.manifest)
        with self.writing():
            self.own, self.statements, self.own_metrics = own, store.statements(), read_local_metrics(home)
            self.names = {**read_roster_names(home, self.manifest), **self.names}
            self.chain_health = read_chain_health(home)
            self.roles = KnownRoles.read(home, self.manifest.contract)
            self.invitees = read_invitees(home, self.manifest)
            self.earlier = read_earlier_training(home, self.manifest)

    def summarize(self) -> TrainingSummary:
        """Return the account of the whole training. The contract's state must have been read."""
        assert self.view is not None
        return TrainingSummary(self.view, self.manifest.config(), self.earlier, self.past.tally(self.past.head_round))

    def count_merges(self, model: ModelSummary | None = None) -> MergeTally:
        """Count the training's merges that lead to the latest model, or to the best one if that is passed."""
        summary = self.summarize()
        own = self.past.tally(self.past.head_round if model is None else model.contract_round)
        return summary.count_contributions(model or summary.latest, own) or own

    def contributions(self, model: ModelSummary | None = None) -> dict[Address, Contribution]:
        """Return each owner's part in the latest model, or in `model`. Absent sites are left out."""
        contributions = self._list_contributions(model, ())
        return {from_hex(each.address): each for each in contributions if each.role != "absent"}

    def describe_shortfalls(self, model: ModelSummary | None = None, *, names_invitees: bool = True) -> list[str]:
        """Return a warning for each site whose data is missing from the latest model, or from `model`.

        Turn `names_invitees` off for text that may be published, because the holder of a ticket has agreed to nothing.
        """
        contributions = self._list_contributions(model, self.invitees if names_invitees else ())
        return [*filter(None, map(describe_shortfall, contributions))]

    def _list_contributions(self, model: ModelSummary | None, invitees: Sequence[Invitee]) -> tuple[Contribution, ...]:
        names = {**self.names, **{owner: self.display_name(owner) for owner in self.past.people}}
        return self.roles.list_contributions(self.summarize(), self.count_merges(model), self.manifest, names, invitees)

    @property
    def best_label(self) -> str:
        """The word for the model that the swarm keeps: "best" if validation has chosen it, and otherwise "latest"."""
        return "best" if self.view and self.summarize().is_best_judged else "latest"

    def member_name(self, address: Address) -> str | None:
        """Return the name by which this site knows the member with this account address, or None if it has none.

        A name that is stored under the address of the member's node key is used as a fallback.
        """
        record = self.past.people.get(address)
        return self.names.get(address) or (self.names.get(record.key) if record is not None else None)

    def display_name(self, address: Address) -> str:
        """Return the name by which this site knows a member, or its abbreviated address if it has none."""
        return self.member_name(address) or f"0x{address.hex()[:4]}…{address.hex()[-4:]}"


def dashboard_state_from_record(
    record: Record, manifest: Manifest, home: Path | None = None, names: Mapping[Address, str] | None = None
) -> DashboardState:
    """Build the dashboard state from a verified local record, without the chain. This call blocks.

    Args:
        record: The result of `load_record`.
        manifest: The manifest with which the record was verified.
        home: The peer's directory with the members' signed test results, or None to leave them out.
        names: The members' display names by address.
    """
    state = DashboardState(manifest, names or {})
    state.set_history(record.history, record)
    if home is not None:
        state.read_home(home)
    return state


STATE_REFRESH_INTERVAL = 30.0
"""Seconds after which the chain is read again even if no change was seen."""
MIN_CHAIN_POLL_INTERVAL = 0.2
"""The shortest time in seconds between two reads of the chain, however often it changes."""
CHAIN_RETRY_DELAY = 2.0
"""Seconds to wait before querying an unresponsive chain again."""
TREASURY_CONTRACT_POLL_INTERVAL = 15.0
"""Seconds between reads of the treasury. Each read covers its whole history, so slow reads lengthen the interval."""
LOCAL_PEER_POLL_INTERVAL = 1.0
"""Seconds between reads of the local peer's status."""

_log = logging.getLogger(__name__)


class ChainOutageHandler:
    """The owner of a `DashboardState` while its chain cannot be read. It shows the record in `home` if that is newer.

    Args:
        state: The state to update.
        home: The local peer's home, or None to keep the last known state.
        explain: Returns the error to show if the chain does not answer.
        expects_other_chain: Whether a node that lacks the swarm is no error once the swarm has ended.
    """

    def __init__(
        self,
        state: DashboardState,
        home: Path | None = None,
        *,
        explain: Callable[[ChainUnreachable], ChainUnreachable] = lambda error: error,
        expects_other_chain: bool = False,
    ) -> None:
        self._state = state
        self._home = home
        self._explain = explain
        self._expects_other_chain = expects_other_chain
        self._records: RecordFollower | None = None

    async def handle(self, error: SwarmError) -> None:
        """Show the record, and the error unless the record proves that the swarm has ended."""
        await trio.to_thread.run_sync(self._handle, error)

    def _handle(self, error: SwarmError) -> None:
        state = self._state
        if self._records is None and self._home is not None:  # The swarm may not have been founded at first.
            self._records = RecordFollower(self._home, state.manifest)
        record = None if self._records is None else self._records.read()
        if record is not None and record is not state.record and self._replaces_view(record):
            state.set_history(record.history, record)
        is_unreachable = isinstance(error, ChainUnreachable)
        if state.record is not None and state.record.is_complete and (is_unreachable or self._expects_other_chain):
            trouble = ""
        else:
            trouble = str(self._explain(error) if isinstance(error, ChainUnreachable) else error)
        if state.trouble != trouble:
            with state.writing():
                state.trouble = trouble

    def _replaces_view(self, record: Record) -> bool:
        shown = self._state.view
        recorded = record.history.view
        if shown is None or recorded.block_number > shown.block_number:
            return True
        # The chain may have further blocks without events of this swarm.
        return record.is_complete and (recorded.round, recorded.phase) == (shown.round, shown.phase)


class ChainStateReader:
    """A reader that updates a `DashboardState` from the chain. It needs no key and sends no transactions.

    Create it with `open_chain_state_reader`.
    """

    def __init__(self, state: DashboardState, rpc: RpcClient) -> None:
        manifest = state.manifest
        self._state, self._rpc = state, rpc
        self._contract = SwarmContract(rpc, manifest.contract, Key.generate().secret)
        self._event_reader = IncrementalEventReader(rpc, manifest.contract, manifest.transaction)
        self._restarts_seen = self._records_applied = 0

    @property
    def events(self) -> Sequence[SwarmContractEvent]:
        """The contract events that have been read so far."""
        return self._event_reader.records

    async def check(self) -> None:
        """Verify that the chain has the swarm that the manifest describes.

        Raises:
            WrongChain: If the contract belongs to another swarm or does not exist.
            ChainUnreachable: If the chain does not respond.
        """
        await self._contract.check(self._state.manifest.digest)

    async def refresh(self) -> None:
        """Wait for a change on the chain and apply it to the state. The first call loads the whole history."""
        state, event_reader = self._state, self._event_reader
        is_current = state.record is None and not state.trouble
        view = await self._contract.wait_for_change(state.view if is_current else None, STATE_REFRESH_INTERVAL)
        await event_reader.read_up_to(view.block_number)
        state.read_at = time.time()
        domain = state.domain or await self._contract.domain()
        is_restarted = event_reader.beginnings != self._restarts_seen or state.record is not None
        new_records = event_reader.records[0 if is_restarted else self._records_applied :]
        if view is state.view and not new_records and is_current:
            return

        def apply_records() -> None:
            history = state.create_history() if is_restarted else state.past
            with state.writing():
                history.apply_records(new_records)
                state.past, state.view, state.domain, state.trouble = history, view, domain, ""
                state.record = None

        await trio.to_thread.run_sync(apply_records)  # The first call may have to apply a hundred thousand records.
        self._restarts_seen, self._records_applied = event_reader.beginnings, len(event_reader.records)

    async def follow(self, outage: ChainOutageHandler | None = None) -> None:
        """Keep the state up to date until cancelled. Failures are passed to `outage` and retried."""
        state, checked = self._state, False
        outage = outage or ChainOutageHandler(state)
        async with trio.open_nursery() as nursery:
            if state.manifest.rewards is not None:
                nursery.start_soon(self._follow_treasury)
            nursery.start_soon(self._follow_balance)
            while True:
                try:
                    if not checked:
                        await self.check()
                        checked = True
                    await self.refresh()
                    await trio.sleep(MIN_CHAIN_POLL_INTERVAL)
                except SwarmError as error:
                    _log.info("Could not read the swarm's state from the blockchain: %s (retrying)", error)
                    await outage.handle(error)
                    await trio.sleep(CHAIN_RETRY_DELAY)

    async def _follow_balance(self) -> None:
        """Keep the gas balance of the local peer's account up to date."""
        state = self._state
        while True:
            if state.own is not None and state.record is None:
                with suppress(SwarmError):
                    balance = await self._rpc.number("eth_getBalance", state.own["address"], "latest")
                    if balance != state.balance:
                        with state.writing():
                            state.balance = balance
            await trio.sleep(LOCAL_PEER_POLL_INTERVAL if state.balance is None else TREASURY_CONTRACT_POLL_INTERVAL)

    async def _follow_treasury(self) -> None:
        from swarmp2p.money.payments import open_money, statement_at  # Slow to import.

        state, last_block, elapsed = self._state, None, 0.0
        while True:
            view = state.view
            if view is not None and state.record is None and view.block_number != last_block:
                started_at = trio.current_time()
                try:
                    async with open_money(state.manifest) as money:
                        statement = await statement_at(money, view.block_number, tuple(self._event_reader.records))
                except SwarmError as error:
                    _log.info("Could not read stakes and rewards from the treasury contract: %s", error)
                else:
                    last_block, elapsed = view.block_number, trio.current_time() - started_at
                    with state.writing():
                        state.money = statement
            await trio.sleep(max(TREASURY_CONTRACT_POLL_INTERVAL, 20 * elapsed) if last_block else 1.0)


@asynccontextmanager
async def open_chain_state_reader(state: DashboardState) -> AsyncIterator[ChainStateReader]:
    """Connect to the swarm's chain and yield a `ChainStateReader` that updates `state`."""
    async with RpcClient.of(state.manifest) as rpc:
        yield ChainStateReader(state, rpc)


def state_before_swarm_deployment(home: Path) -> DashboardState:
    """Create the dashboard state of a swarm whose contract is not deployed yet.

    It comes from the status messages that `swarmp2p open` or `swarmp2p accept` wrote to the peer's directory `home`.
    """
    notices = read_dashboard_status_messages(home)
    return DashboardState(
        replace(parse_manifest(template_text(NO_ADDRESS)), name=notices["name"], purpose=notices["purpose"])
    )


async def poll_local_peer_files(
    state: DashboardState, home: Path, names: Path | None = None, manifest_file: Path | None = None
) -> None:
    """Keep the dashboard's `state` up to date with the files in the local peer's directory `home`, until cancelled.

    These hold the peer's status, the messages of running commands, and the members' signed test results and prediction
    requests and responses. The file `names`, with the member names, is reread as well, because members are added to it
    as they join. With `manifest_file`, what the round waits for is read too.
    """

    stores: dict[Address, EvaluationStatementStore] = {}

    def read_local_files() -> dict[str, Any]:
        own = read_status(home, state.manifest.contract)
        updates: dict[str, Any] = {"own": own, "node_state": read_node_state(home, own)}
        try:
            add_other_files(updates)
        except (SwarmError, OSError) as error:  # They move while the home changes its experiment.
            _log.info("Could not read the files in %s: %s (retrying)", home, error)
        return updates

    def add_other_files(updates: dict[str, Any]) -> None:
        manifest, notices = state.manifest, read_dashboard_status_messages(home)
        updates["notices"] = notices.get("notices", [])
        if manifest.founded:
            updates["chain_health"] = read_chain_health(home)
            updates["roles"] = KnownRoles.read(home, manifest.contract)
            updates["invitees"] = read_invitees(home, manifest)
            updates["earlier"] = read_earlier_training(home, manifest)
            updates["fit_stage"] = read_saved_stage(home, manifest.contract)
            updates["own_metrics"] = read_local_metrics(home)
            updates["statements"] = stores.setdefault(
                manifest.contract, EvaluationStatementStore(home, manifest)
            ).statements()
        if manifest_file is not None and (view := state.view) is not None:
            updates["has_best_model"] = kind_in(manifest_file.parent).has_best_model
            known = {member.owner: state.display_name(member.owner) for member in view.members}
            updates["wait"] = RoundWait.read(
                home, manifest_file, manifest, view, {**state.names, **known}, updates["own"]
            )
        if notices and not manifest.founded:
            updates["manifest"] = replace(manifest, name=notices["name"], purpose=notices["purpose"])
        with suppress(SwarmError, OSError):
            updates["names"] = state.names if names is None else {**state.names, **read_names(names)}
            if state.view is not None and any(member.owner not in updates["names"] for member in state.view.members):
                updates["names"] = {**read_roster_names(home, manifest), **updates["names"]}
            if state.alone is None:
                updates["alone"] = (
                    read_saved_command_state(home / BASELINE_METRICS_FILE).get("metrics", {}).get(manifest.metric.name)
                )

    while True:
        updates = await trio.to_thread.run_sync(read_local_files)
        if state.manifest.founded:  # The swarm may have been founded in the meantime.
            updates.pop("manifest", None)
        if any(getattr(state, name) != value for name, value in updates.items()):
            with state.writing():
                vars(state).update(updates)
        await trio.sleep(LOCAL_PEER_POLL_INTERVAL)
