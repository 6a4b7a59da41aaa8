"""A peer's results and errors can leave the process, by pickle and as JSON."""

import copy
import pickle
from dataclasses import asdict, replace

import httpx
import numpy as np
import pytest
from fastapi import FastAPI, encoders
from multiformats import CID

from swarmp2p import Result
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.core.errors import ConfigError, InvalidUpdate, TransactionFailed
from swarmp2p.sandbox.message_codec import decode_message, encode_message
from tests.harness.clocks import run_trio
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm


@pytest.fixture(scope="module")
def records(tmp_path_factory):
    """A real peer's `Result`, `Status`, `BestModel`, `Round` and events."""
    folder = tmp_path_factory.mktemp("swarm")

    async def train():
        async with open_quick_swarm({"mean": np.zeros(3, np.float32)}, ["ann"], rounds=1, folder=str(folder)) as swarm:
            async with swarm.peer("ann", Average(1.0)) as peer:
                events = peer.events()
                rounds = [round_ async for round_ in peer.rounds()]
                found = [peer.result, peer.status(), await anext(peer.watch_best(folder / "best")), *rounds]
            return found + [event async for event in events]

    return run_trio(train)


def test_records_are_pickled_and_copied_with_their_cids(records):
    assert {type(record).__name__ for record in records} == {"Result", "Status", "BestModel", "Round", "Event"}
    for restored in (pickle.loads(pickle.dumps(records)), copy.deepcopy(records)):
        assert restored == records
        assert type(restored[0].head) is CID
        assert str(restored[0].head) == str(records[0].head)


def test_records_of_0_3_0_are_unpickled_with_the_later_fields(records):
    result = replace(records[0], total_rounds=0, head_round=None, best_round=None)
    for record, added in zip((result, replace(records[1], round_seconds=None)), (4, 6), strict=True):
        restored = object.__new__(type(record))
        restored.__setstate__(record.__getstate__()[:-added])
        assert repr(restored) == repr(record)


def test_to_dict_gives_cids_and_paths_as_strings(records):
    result, _, best, *_ = records
    head = str(result.head)
    assert result.to_dict() == {
        "contributions": [asdict(each) for each in result.contributions],
        "is_best_judged": result.is_best_judged,
        "model_warning": "",
        "total_rounds": 1,
        "head_round": 1,
        "best_round": 1,
        "reason": "max_rounds",
        "head": head,
        "best": head,
        "rounds": 1,
        "without_final_model": [],
        "ended_by": [],
    }
    assert best.to_dict() == {"cid": head, "round": 1, "path": str(best.path), "training_round": 1}


@pytest.mark.integration
@pytest.mark.parametrize("has_response_model", [False, True])
async def test_fastapi_routes_return_records(records, has_response_model, monkeypatch):
    monkeypatch.delitem(encoders.ENCODERS_BY_TYPE, CID, raising=False)  # As if FastAPI had been imported last.
    for record in records:
        app = FastAPI()
        app.get("/", response_model=type(record) if has_response_model else None)(lambda: record)  # noqa: B023
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as client:
            assert (await client.get("/")).json() == record.to_dict()
            assert (await client.get("/openapi.json")).is_success


@pytest.mark.parametrize(
    "error",
    [
        ConfigError("A problem.", "A hint."),
        InvalidUpdate("A problem.", hint="A hint.", chunk=3),
        TransactionFailed("A problem.", error="WrongRound"),
        JsonRpcResponseError("eth_call", 3, "reverted", b"data"),
    ],
)
def test_errors_are_pickled_with_their_attributes(error):
    restored = pickle.loads(pickle.dumps(error))
    assert (type(restored), str(restored), vars(restored)) == (type(error), str(error), vars(error))


def test_a_result_reaches_a_sandboxed_script():
    model = CID.decode("bafkreigwxmk6hgbisdmmkslj3r7bgtjb3lb4ojvwffrs3wy64g3lsxnaym")
    result = Result("vote", model, model, 3)
    assert decode_message(Result, encode_message(result)) == result
