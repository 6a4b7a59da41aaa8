"""The `--wait-*` options of `swarmp2p status`."""

import time
from typing import TYPE_CHECKING

from swarmp2p.cli.history_source import ContractReader, HistorySource
from swarmp2p.core.errors import ChainUnreachable, SwarmWaiting
from swarmp2p.core.types import Phase

if TYPE_CHECKING:
    from swarmp2p.core.chain_view import View

STATE_REFRESH_INTERVAL = 30.0
"""Seconds after which a waiting `status` command rereads the contract's state even if no change was seen."""


class WaitCondition:
    """The `--wait-*` options. Their deadline and their number of rounds still hold after a change of source."""

    def __init__(
        self, wait_merged: tuple[int, bool] | None, wait_members: int | None, wait_stopped: bool, timeout: float
    ) -> None:
        self.is_set = wait_merged is not None or wait_members is not None or wait_stopped
        self._rounds, self._is_relative = wait_merged or (0, False)
        self._members = wait_members
        self._stopped = wait_stopped
        self._timeout = timeout
        self._deadline: float | None = None

    async def wait(self, source: HistorySource, contract: ContractReader, earlier_merges: int) -> "View":
        """Wait until the contract's state meets the conditions, and return that state.

        The conditions count only this contract's merges. `earlier_merges` is for the error messages.

        Raises:
            SwarmWaiting: If the timeout expires, or the swarm stops before enough rounds are merged.
            ChainUnreachable: If the record cannot decide, and the blockchain does not answer.
        """
        from swarmp2p.cli.recorded_contract import RecordedContract

        view = await contract.state()
        if self._deadline is None:
            self._deadline = time.monotonic() + self._timeout
            self._rounds += view.merged_rounds if self._is_relative else 0
        if isinstance(contract, RecordedContract):
            # A record of a running swarm may be outdated.
            if self.is_set and not (view.phase is Phase.STOPPED and self._is_met(view, earlier_merges)):
                raise source.outage or ChainUnreachable(
                    "The --wait-* options need the blockchain, but swarm.toml names no node.",
                    "Set `rpc` under [chain].",
                )
            return view
        while not self._is_met(view, earlier_merges):
            remaining = self._deadline - time.monotonic()
            if remaining <= 0:
                raise SwarmWaiting(
                    f"Timed out after {self._timeout:g} s waiting for the swarm to meet the --wait-* conditions: "
                    f"{_describe_progress(view, earlier_merges)}.",
                    "Check the peers' logs, or increase --timeout.",
                )
            view = await contract.wait_for_change(view, min(remaining, STATE_REFRESH_INTERVAL))
        return view

    def _is_met(self, view: "View", earlier_merges: int) -> bool:
        """Return whether the conditions hold, or raise `SwarmWaiting` if the swarm has stopped too early."""
        is_stopped = view.phase is Phase.STOPPED
        missing_rounds = self._rounds - view.merged_rounds
        if is_stopped and missing_rounds > 0:
            raise SwarmWaiting(
                "The swarm stopped before it completed the number of rounds requested with --wait-merged: "
                f"{_describe_progress(view, earlier_merges)}.",
                f"Wait for fewer rounds, or have most members run `swarmp2p vote reopen +{missing_rounds}` "
                "and restart their peers.",
            )
        has_members = self._members in (None, view.active.bit_count())
        return missing_rounds <= 0 and has_members and (is_stopped or not self._stopped)


def _describe_progress(view: "View", earlier_merges: int) -> str:
    merged = f"{earlier_merges + view.merged_rounds} rounds merged"
    if earlier_merges:
        merged += f" (--wait-merged counts the {view.merged_rounds} of this contract)"
    return f"{merged}, {view.active.bit_count()} active members, phase {view.phase.name.lower()}"
