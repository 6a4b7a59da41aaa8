"""A contract model that is restored from a checkpoint continues as the original does, whatever happens to the swarm."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import fields
from itertools import islice

import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.history import convert_simulated_event_to_record
from swarmp2p.core.checkpoint import MEMBERSHIP_EVENTS, Checkpoint, add_restored_model
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.contract_events import Idled, Opened, RolledBack, SwarmContractEvent
from swarmp2p.core.contract_model import ContractModel, Reverted
from swarmp2p.core.merge_tally import tally_events
from swarmp2p.core.types import NO_ADDRESS
from tests.testing.test_contract_agreement import Pair

pytestmark = pytest.mark.integration

STEPS, FOLLOWED_CHECKPOINTS = 300, 12


def swap_states(first: ContractModel, second: ContractModel) -> None:
    for field in fields(first):
        kept = getattr(first, field.name)
        setattr(first, field.name, getattr(second, field.name))
        setattr(second, field.name, kept)


class Forks(Pair):
    """Random calls that go to a model, and to the copies that were restored after its latest calls."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, LATEST_CONTRACT_VERSION)
        self.history = self._take_events(self.model)
        self.copies: list[tuple[Checkpoint, ContractModel]] = []

    def _take_events(self, model: ContractModel) -> list[SwarmContractEvent]:
        emitted, model.events = model.events, []
        return [*filter(None, (convert_simulated_event_to_record(event, model.block) for event in emitted))]

    def check(self) -> None:
        pass

    def leaders(self) -> None:
        pass

    def both(self, what: str, on_evm: Callable[[], object], on_model: Callable[[], object]) -> None:
        try:
            on_model()
        except Reverted:
            return
        model = self.model
        events, expected = self._take_events(model), (model.best, model.held, model.freed)
        self.history += events
        for checkpoint, copy in self.copies:
            copy.block = deepcopy(model.block)
            if events and isinstance(events[0], RolledBack):
                add_restored_model(copy, events[0], checkpoint)
            if what == "advance":  # Like an audit, name only the members that the call has idled.
                copy.advance(
                    NO_ADDRESS, [copy.members[each.address].index for each in events if isinstance(each, Idled)]
                )
            else:
                swap_states(model, copy)  # The call is bound to the object `model`.
                on_model()
                swap_states(model, copy)
            assert self._take_events(copy) == events, what
            assert (copy.best, copy.held, copy.freed) == expected
        self.copies = [*self.copies, self._fork()][-FOLLOWED_CHECKPOINTS:]

    def _fork(self) -> tuple[Checkpoint, ContractModel]:
        model, view = self.model, self.model.state()
        opening = max(position for position, event in enumerate(self.history) if isinstance(event, Opened))
        own = [event for event in self.history[:opening] if type(event).__name__ in MEMBERSHIP_EVENTS]
        own += self.history[opening:]
        rounds = {*islice(model.lineage(view.head_round), 2), view.best_round} - {0}
        tally = tally_events(self.history, view.head_round)
        checkpoint = Checkpoint(view, {each: model.results[each] for each in rounds}, model.judged, tally, len(own))
        restored = checkpoint.restore(model.config, own, keccak256)
        assert restored.state() == view
        return checkpoint, restored


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 60))])
def test_a_restored_model_emits_the_same_events(seed: int) -> None:
    forks = Forks(seed)
    for _ in range(STEPS):
        forks.step()
    assert forks.copies
