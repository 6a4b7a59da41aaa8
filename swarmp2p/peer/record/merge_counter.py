"""The count of a contract's merges, from a home's record or from a custom control layer's history."""

import logging
from copy import deepcopy
from pathlib import Path

from swarmp2p.control.audit.record_tally import RecordTally
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.merge_tally import MergeTally, tally_events

_log = logging.getLogger(__name__)


class MergeCounter:
    """A reader that continues where its last call has ended. Only the home's peer `saves` checkpoints."""

    def __init__(self, home: Path, manifest: Manifest, contract: Control, *, saves: bool = False) -> None:
        self._contract = contract
        self._record = RecordTally(home, manifest, saves=saves)
        self._counted_events = 0
        self._tally = MergeTally()

    async def count(self, view: View, *, asks_chain: bool) -> MergeTally | None:
        """Return the tally of the head in `view`, or None if its history is out of reach."""
        contract = self._contract
        if isinstance(contract, SwarmContract):
            return await self._record.read(view, contract.rpc if asks_chain else None, is_exact=asks_chain)
        if not hasattr(contract, "history"):  # A custom control layer has no record, and need not have this method.
            return None
        try:
            present, events = await contract.history()
        except SwarmError as error:
            _log.info("Could not read the contract's history: %s", error)
            return None
        tally = deepcopy(self._tally)
        tally.add(events[self._counted_events :])
        tally.return_to(present.head_round)
        self._counted_events = len(events)
        self._tally = tally_events(events, present.head_round) if tally.is_stale else tally
        return self._tally if present.head_round == view.head_round else tally_events(events, view.head_round)
