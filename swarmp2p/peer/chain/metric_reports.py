"""Collection of the metrics that members report for merged models.

The reports are read from the contract's events in the background when a round is sealed. The round never waits for
them.
"""

import logging
from itertools import islice
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE
from swarmp2p.core.contract_events import Reported
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Digest, Phase, ValidationReportFlag
from swarmp2p.peer.state.jobs import Jobs
from swarmp2p.peer.state.peer_state import PeerState

MAX_MODELS_AWAITING_METRIC_REPORTS = 4
"""The number of recent models for which reports are still collected."""
FINAL_METRICS_READ_TIMEOUT = 2.0
"""Seconds allowed for reading the reports on the final model at the end of a run."""

_log = logging.getLogger(__name__)


class ValidationMetricCollector:
    """The collector of the members' metric reports for the most recent models. With `only_votes`, there are none."""

    def __init__(self, peer: PeerState, contract: Control, jobs: Jobs, *, only_votes: bool) -> None:
        self._peer = peer
        self._contract = contract
        self._jobs = jobs
        self._has_reports = not only_votes and hasattr(contract, "reports")  # A custom control layer need not have any.
        self._reports_by_model: dict[Digest, dict[str, float]] = {}
        self._heads: dict[int, Digest] = {}
        """The model from which each round trains. The reports that come with that round's updates refer to it."""
        self._next_block = peer.view.block_number
        self._last_read_state = (0, 0)

    def for_model(self, model: Digest) -> dict[str, float]:
        """Return the validation metric that each member reported for a model, by address. The dictionary is filled in
        later, when the next round is closed to further updates (sealed).
        """
        reports = self._reports_by_model.setdefault(model, {})
        _drop_oldest_tracked_models(self._reports_by_model)
        return reports

    def refresh(self) -> None:
        """Read the members' new validation metrics from the contract if a round has just been sealed."""
        if not self._has_reports:
            return
        view = self._peer.view
        self._heads[view.round] = view.head
        _drop_oldest_tracked_models(self._heads)
        # After a swarm has stopped, its last reports arrive one at a time.
        state = (view.round, view.reported if view.phase is Phase.STOPPED else 0)
        if view.phase is not Phase.COLLECTING and state != self._last_read_state:
            self._last_read_state = state
            self._jobs.start(self._read)

    async def read_final_reports(self) -> None:
        """Read the validation metrics that members reported for the final model at the end of training."""
        if self._last_read_state[0]:
            with trio.move_on_after(timeouts.adapt(FINAL_METRICS_READ_TIMEOUT)):
                await self._read()

    async def _read(self) -> None:
        last_block = self._peer.view.block_number
        try:
            records = await self._contract.reports(self._next_block, last_block)  # type: ignore[attr-defined]
        except (SwarmError, LookupError, TypeError, ValueError) as error:
            # Reports are for display only, so a failure is not fatal.
            _log.info("Could not read the members' validation metrics from the blockchain: %r", error)
            return
        self._next_block = last_block + 1
        for record in records:
            model = record.head if isinstance(record, Reported) else self._heads.get(record.round)
            if model is not None and record.flags & ValidationReportFlag.HAS_REPORT:
                self.for_model(model)[f"0x{record.address.hex()}"] = record.metric / METRIC_FIXED_POINT_SCALE


def _drop_oldest_tracked_models(entries: dict[Any, Any]) -> None:
    for key in [*islice(entries, max(0, len(entries) - MAX_MODELS_AWAITING_METRIC_REPORTS))]:
        del entries[key]
