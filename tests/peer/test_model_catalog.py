"""A model's ancestors come only from a chain that has that model."""

from types import SimpleNamespace

import pytest

from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.peer.state.model_files import ModelCatalog
from swarmp2p.testing.fake_control_plane import EMPTY_ROUND_RESULT
from tests.core.builders import CONFIG, collecting


async def test_a_restored_chain_does_not_make_the_initial_model_the_parent_of_the_latest():
    async def read_result(round_):
        return EMPTY_ROUND_RESULT

    view = collecting(round=4, head_round=3)
    models = ModelCatalog(CONFIG, None, SimpleNamespace(result=read_result), None, lambda: view)
    with pytest.raises(ChainUnreachable):
        await models.ancestors(3, 2)
    assert await models.ancestors(0, 1) == [CONFIG.genesis]
