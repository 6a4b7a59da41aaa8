"""The fixtures of the stories on the virtual clock."""

import pytest
import trio

from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.votes import proposals
from tests.combinations.interruptions import Training, open_sites
from tests.peer.conftest import few_threads, observe_often, virtual_time  # noqa: F401 (fixtures)
from tests.stories.support import Sites


@pytest.fixture
def open_swarm(few_threads, observe_often, tmp_path, monkeypatch):  # noqa: F811
    """A function that opens `Sites` on the virtual clock, where a `Tally` can hang."""
    call = LearnerThread.call

    async def hang_if_stuck(thread):
        if getattr(thread._learner, "is_stuck", False):
            await trio.sleep_forever()

    async def call_unless_stuck(thread, method):
        """As in a thread, a call that hangs also holds up all later ones."""
        await hang_if_stuck(thread)
        result = await call(thread, method)
        await hang_if_stuck(thread)
        return result

    def open_swarm(name="swarm"):
        (tmp_path / name).mkdir()
        training = Training("fedavg", founder_trains=True, turn=0)
        # A first round may wait for `collect_timeout`.
        return open_sites(training, tmp_path / name, 0, has_own_chain=True, operators_class=Sites, timeout=1200)

    monkeypatch.setattr(LearnerThread, "call", call_unless_stuck)
    monkeypatch.setattr(proposals, "PROPOSAL_DIRECTORY_POLL_INTERVAL", 2)
    return open_swarm
