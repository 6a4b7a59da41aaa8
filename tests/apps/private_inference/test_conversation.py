"""Who gets an answer from whom, and that nobody waits for one who is gone."""

import os
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p.apps.private_inference import client, coordinator
from swarmp2p.apps.private_inference.channel import (
    MAX_BULK_DATA_MESSAGE_BYTES,
)
from swarmp2p.apps.private_inference.model_file import SecureInferenceModel
from swarmp2p.apps.private_inference.quotas import ClientQueryQuotaStore
from swarmp2p.apps.private_inference.secret_sharing import FIELD_PRIME, combine_shares, encode_shares, split_into_shares
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.core.errors import ConfigError, NoAnswer
from tests.apps.private_inference.conversation_support import NAMES, announce
from tests.apps.private_inference.party import KEYS, model_of, network, open_party, values_of

RECORD = [1.0, -2.0]


@pytest.fixture
def model(tmp_path: Path) -> SecureInferenceModel:
    return model_of(tmp_path, network(2, 1), "values")


async def test_those_who_are_there_with_one_model_answer_as_often_as_they_allow(
    tmp_path: Path, model: SecureInferenceModel
) -> None:
    other = model_of(tmp_path, network(2, 1, seed=1), "values")
    async with open_party(tmp_path, [model, model, other, model, model], allowed=3) as party:
        party.running[0].cancel()
        answer = await party.ask([RECORD] * 2)
        np.testing.assert_allclose(answer.values, values_of(network(2, 1), [RECORD] * 2), atol=1e-6)
        assert (answer.model, answer.members) == (model.offer.model, tuple(KEYS[at].address for at in (1, 3, 4)))
        assert party.left() == [3, 1, 3, 1, 1]
    async with open_party(tmp_path, [model, model, other, model, model], allowed=3) as party:
        with pytest.raises(NoAnswer, match=rf"{NAMES[1]}: Your remaining quota with this member is only 1 record\."):
            await party.ask([RECORD] * 2)


async def test_too_few_members_are_named_with_their_reasons(tmp_path: Path, model: SecureInferenceModel) -> None:
    other = model_of(tmp_path, network(2, 1, seed=1), "values")
    async with open_party(tmp_path, [model, model, other]) as party:
        with pytest.raises(NoAnswer, match=f"Private inference needs 3 .*{model.offer.model}.*{other.offer.model}"):
            await party.ask(RECORD)
        party.running[0].cancel()
        gone = f"{NAMES[0]}: Could not connect to the inference server at "
        differs = f"{NAMES[2]}: The member serves the model {other.offer.model}, not the requested one"
        with pytest.raises(NoAnswer, match=f"{gone}.*{differs}"):
            await party.ask(RECORD, model=model.offer.model)
        assert party.left() == [1000] * 3


async def test_a_port_that_says_nothing_is_not_waited_for(
    tmp_path: Path, model: SecureInferenceModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "MODEL_INFO_REPLY_TIMEOUT", 0.1)
    (silent,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with silent, open_party(tmp_path, model) as party:
        members = party.members | {KEYS[0].address: f"127.0.0.1:{silent.socket.getsockname()[1]}"}
        with pytest.raises(NoAnswer, match=f"{NAMES[0]}: The member did not respond"):
            await party.ask(RECORD, members=members)


async def test_one_member_cannot_stand_for_all(tmp_path: Path, model: SecureInferenceModel) -> None:
    async with open_party(tmp_path, model) as party:
        place = party.members[KEYS[0].address]
        with pytest.raises(NoAnswer, match=f"{NAMES[1]}: The server at {place} authenticated as 0x{NAMES[0]}"):
            await party.ask(RECORD, members=dict.fromkeys(party.members, place))
        spellings = dict.fromkeys([NAMES[0], f"0x{NAMES[0]}", NAMES[0].upper()], place)
        with pytest.raises(
            ConfigError,
            match=r"needs 3 members to tolerate 1 colluding member\(s\), but the member list has only 1 distinct",
        ):
            await party.ask(RECORD, members=spellings)
        with pytest.raises(ConfigError, match="With 0, a single member would see your records unprotected"):
            await replace(party, f=0).ask(RECORD)


async def test_a_stranger_is_told_nothing_of_the_model(tmp_path: Path, model: SecureInferenceModel) -> None:
    save_key(Key.from_seed("stranger"), tmp_path / "stranger" / KEY_FILE)
    async with open_party(tmp_path, model) as party:
        with pytest.raises(NoAnswer, match="This member has not authorized you to request predictions") as refused:
            await replace(party, home=tmp_path / "stranger").ask(RECORD)
    assert model.offer.model not in str(refused.value)


async def test_a_wrong_record_costs_nothing(tmp_path: Path, model: SecureInferenceModel) -> None:
    async with open_party(tmp_path, model) as party:
        with pytest.raises(ConfigError, match=r"Column 2 of record 1 is out of range: 2e\+12"):
            await party.ask([0, 2e12])
        assert party.left() == [1000] * 3


# ---- members hold against an asker with a program of its own


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ({"party": NAMES[:2]}, "in a group of 3 members from its own member list"),
        ({"party": [NAMES[0]] * 3}, "in a group of 3 members from its own member list"),
        ({"party": [*NAMES[:2], NAMES[5]]}, "in a group of 3 members from its own member list"),
        ({"party": None}, "The prediction request is malformed"),
        ({"records": -1}, "The prediction request is malformed"),
        ({"records": 10**9}, "too large"),
        ({"steps": 2}, "too large"),
        ({"nonce": "x" * 40_000}, "A received message exceeds the size limit"),
    ],
)
async def test_wrong_questions_are_refused(tmp_path: Path, model: SecureInferenceModel, said: Any, reason: str) -> None:
    async with open_party(tmp_path, model) as party:
        with pytest.raises(NoAnswer, match=reason):
            await announce(party, 0, **said)


@pytest.mark.parametrize("shares", [None, "?", encode_shares([1]), encode_shares([1, FIELD_PRIME])])
async def test_wrong_shares_are_refused(tmp_path: Path, model: SecureInferenceModel, shares: Any) -> None:
    async with open_party(tmp_path, model) as party, await announce(party, 0) as channel:
        await channel.send({"shares": shares})
        with pytest.raises(NoAnswer, match="does not contain the expected 2 valid secret shares"):
            await channel.receive()


async def test_members_compare_what_they_compute(tmp_path: Path, model: SecureInferenceModel) -> None:
    other = model_of(tmp_path, network(2, 1, seed=1), "values")
    async with (
        open_party(tmp_path, [model, model, other]) as party,
        await announce(party, 0) as first,
        await announce(party, 1),
        await announce(party, 2),
    ):
        await first.send({"shares": encode_shares([1, 2])})
        reason = (
            f"could not start the joint computation with member 0x{NAMES[2]}: The two members serve different models"
        )
        with pytest.raises(NoAnswer, match=reason):
            await first.receive()


async def test_members_count_for_themselves(tmp_path: Path, model: SecureInferenceModel) -> None:
    async with open_party(tmp_path, model, allowed=1) as party:
        channels = [await announce(party, at, records=2) for at in range(3)]
        for channel in channels:
            await channel.send({"shares": encode_shares([1, 2, 3, 4])})
        for channel in channels:
            async with channel:
                with pytest.raises(NoAnswer, match="exceeds your remaining quota of records"):
                    await channel.receive(MAX_BULK_DATA_MESSAGE_BYTES)


async def test_one_asker_cannot_take_all_of_a_member(tmp_path: Path, model: SecureInferenceModel) -> None:
    async with open_party(tmp_path, model) as party, await announce(party, 0), await announce(party, 0, nonce="2"):
        with pytest.raises(NoAnswer, match="busy"):
            await announce(party, 0, nonce="3")


# ---- somebody is gone while members compute


class Workers:
    """That compute for ever."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.processes: list[trio.Process] = []
        self.started = trio.Event()
        self._open: Callable[..., Any] = trio.lowlevel.open_process
        monkeypatch.setattr(coordinator, "WORKER_PROCESS_ARGS", ("-S", "-c", "import signal; signal.pause()"))
        monkeypatch.setattr(trio.lowlevel, "open_process", self._start)

    async def _start(self, *args: Any, **options: Any) -> trio.Process:
        self.processes.append(process := await self._open(*args, **options))
        if len(self.processes) == 3:
            self.started.set()
        return process

    async def ended(self) -> None:
        with trio.fail_after(60):
            for process in self.processes:
                await process.wait()


@pytest.mark.parametrize(
    ("who", "reason"),
    [
        ("asker", ""),
        ("member", "disconnected during the computation|The remote side closed the connection"),
        ("worker", "secure computation process failed|disconnected during the computation"),
    ],
)
async def test_all_stop_when_one_is_gone(
    tmp_path: Path, model: SecureInferenceModel, monkeypatch: pytest.MonkeyPatch, who: str, reason: str
) -> None:
    workers, asker = Workers(monkeypatch), trio.CancelScope()

    async def ask() -> None:
        with asker, pytest.raises(NoAnswer, match=reason or None):
            await party.ask(RECORD)

    descriptors = len(os.listdir("/proc/self/fd"))
    async with open_party(tmp_path, model) as party, trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await workers.started.wait()
        {"asker": asker.cancel, "member": party.running[1].cancel, "worker": workers.processes[0].kill}[who]()
        await workers.ended()
    assert len(os.listdir("/proc/self/fd")) <= descriptors


async def test_nobody_waits_for_ever(
    tmp_path: Path, model: SecureInferenceModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    workers = Workers(monkeypatch)
    async with open_party(tmp_path, model, patience=0.1) as party:
        with pytest.raises(NoAnswer, match=r"time limit of 0\.1 seconds|disconnected during the computation"):
            await party.ask(RECORD)
        await workers.ended()
    async with open_party(tmp_path, model) as party:
        with pytest.raises(NoAnswer, match=r"request timed out after 0\.2 seconds"):
            await party.ask(RECORD, timeout=0.2)
        await workers.ended()


# ---- parts


def test_a_wrong_share_is_noticed() -> None:
    dealt = split_into_shares([5, -7], 2)
    assert combine_shares(dealt, 2) == [5, -7]
    for member in range(5):
        assert combine_shares([[a, b + (at == member)] for at, (a, b) in enumerate(dealt)], 2) is None


def test_records_count_for_a_period(tmp_path: Path) -> None:
    with closing(ClientQueryQuotaStore(tmp_path / "counts", b"swarm", {b"a": 3, b"b": 1}, 100.0)) as counts:
        assert [counts.spend(b"a", 2, "model", now) for now in (0.0, 99.0, 100.0)] == [True, False, True]
        assert [counts.remaining(asker, 100.0) for asker in (b"a", b"b", b"c")] == [1, 1, 0]
