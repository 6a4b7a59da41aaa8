"""Tests of how `ModelCatalog` finds the models from which a merged model descends."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from swarmp2p.core.chain_view import RoundResult
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.types import NO_DIGEST
from swarmp2p.peer.state.model_files import ModelCatalog
from tests.core.builders import BOTH, CONFIG, GENESIS, HEAD, INPUTS, MERGED, T0, collecting

PARENT, OTHER = HEAD, b"o" * 32
RESULTS = {2: RoundResult(PARENT, 1, 0, 2, 0, NO_DIGEST, 0), 3: RoundResult(MERGED, 1, 2, 3, 0, NO_DIGEST, 0)}
"""Round 2 trained from the initial model, and round 3 from the model of round 2."""
ASSEMBLED = RoundMergeState(3, INPUTS, T0, head=PARENT, roots={(0, BOTH): MERGED})


def catalog_after_round_three(merge: RoundMergeState | None) -> tuple[ModelCatalog, AsyncMock]:
    """Return a catalog, and the mock through which it reads the results of rounds from the chain."""
    view, read_result = collecting(round=4, head=MERGED, head_round=3), AsyncMock(side_effect=RESULTS.__getitem__)
    return ModelCatalog(CONFIG, Mock(), Mock(result=read_result), Mock(), lambda: view, lambda: merge), read_result


async def test_the_parent_of_a_model_that_this_peer_assembled_needs_no_chain_request():
    catalog, read_result = catalog_after_round_three(ASSEMBLED)
    assert await catalog.ancestors(3, 1) == [PARENT]
    read_result.assert_not_called()


@pytest.mark.parametrize(
    ("merge", "round_", "expected"),
    [
        pytest.param(None, 3, [PARENT], id="no merge state"),
        pytest.param(replace(ASSEMBLED, head=OTHER, roots={}), 3, [PARENT], id="nothing assembled"),
        pytest.param(replace(ASSEMBLED, head=OTHER, roots={(0, BOTH): OTHER}), 3, [PARENT], id="another model"),
        pytest.param(replace(ASSEMBLED, round=4, head=MERGED), 3, [PARENT], id="state of another round"),
        pytest.param(replace(ASSEMBLED, round=2, head=OTHER), 2, [GENESIS], id="not the latest round"),
        pytest.param(ASSEMBLED, 3, [PARENT, GENESIS, GENESIS], id="several ancestors"),
        pytest.param(ASSEMBLED, 3, [], id="no ancestors"),
    ],
)
async def test_other_lookups_follow_the_chain(merge, round_, expected):
    catalog, _ = catalog_after_round_three(merge)
    assert await catalog.ancestors(round_, len(expected)) == expected


@pytest.mark.parametrize(
    ("changes", "is_recalled"),
    [({}, True), ({"merged_rounds": 4}, False), ({"ballot": 1}, False)],
    ids=["the next merge", "after a missed merge of an equal model", "after a vote"],
)
async def test_earlier_ancestors_are_recalled_only_along_an_unbroken_line(changes, is_recalled):
    results = RESULTS | {5: RoundResult(OTHER, 1, 3, 5, 0, NO_DIGEST, 0)}
    read_result = AsyncMock(side_effect=results.__getitem__)
    view, merge = collecting(round=4, head=MERGED, head_round=3, merged_rounds=2), ASSEMBLED
    catalog = ModelCatalog(CONFIG, Mock(), Mock(result=read_result), Mock(), lambda: view, lambda: merge)
    await catalog.ancestors(3, 1)
    view = collecting(round=6, head=OTHER, head_round=5, **{"merged_rounds": 3} | changes)
    merge = RoundMergeState(5, INPUTS, T0, head=MERGED, roots={(0, BOTH): OTHER})
    assert await catalog.ancestors(5, 2) == [MERGED, PARENT]
    assert read_result.called != is_recalled
