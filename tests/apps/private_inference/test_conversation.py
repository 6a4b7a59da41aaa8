"""The private inference protocol: server selection, authorization, quotas, invalid requests and disconnects."""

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

pytestmark = pytest.mark.integration

RECORD = [1.0, -2.0]


@pytest.fixture
def model(tmp_path: Path) -> SecureInferenceModel:
    return model_of(tmp_path, network(2, 1), "values")


async def test_reachable_members_with_the_same_model_answer_within_their_quota(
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


async def test_error_for_too_few_members_gives_each_members_reason(tmp_path: Path, model: SecureInferenceModel) -> None:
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


async def test_unresponsive_member_times_out(
    tmp_path: Path, model: SecureInferenceModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "MODEL_INFO_REPLY_TIMEOUT", 0.1)
    (silent,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with silent, open_party(tmp_path, model) as party:
        members = party.members | {KEYS[0].address: f"127.0.0.1:{silent.socket.getsockname()[1]}"}
        with pytest.raises(NoAnswer, match=f"{NAMES[0]}: The member did not respond"):
            await party.ask(RECORD, members=members)


async def test_client_requires_distinct_authenticated_members(tmp_path: Path, model: SecureInferenceModel) -> None:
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


async def test_unauthorized_client_is_not_told_the_model_id(tmp_path: Path, model: SecureInferenceModel) -> None:
    save_key(Key.from_seed("stranger"), tmp_path / "stranger" / KEY_FILE)
    async with open_party(tmp_path, model) as party:
        with pytest.raises(NoAnswer, match="This member has not authorized you to request predictions") as refused:
            await replace(party, home=tmp_path / "stranger").ask(RECORD)
    assert model.offer.model not in str(refused.value)


async def test_invalid_record_uses_no_quota(tmp_path: Path, model: SecureInferenceModel) -> None:
    async with open_party(tmp_path, model) as party:
        with pytest.raises(ConfigError, match=r"Column 2 of record 1 is out of range: 2e\+12"):
            await party.ask([0, 2e12])
        assert party.left() == [1000] * 3


# ---- servers validate the requests of a custom client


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
async def test_server_rejects_invalid_requests(
    tmp_path: Path, model: SecureInferenceModel, said: Any, reason: str
) -> None:
    async with open_party(tmp_path, model) as party:
        with pytest.raises(NoAnswer, match=reason):
            await announce(party, 0, **said)


@pytest.mark.parametrize("shares", [None, "?", encode_shares([1]), encode_shares([1, FIELD_PRIME])])
async def test_server_rejects_invalid_shares(tmp_path: Path, model: SecureInferenceModel, shares: Any) -> None:
    async with open_party(tmp_path, model) as party, await announce(party, 0) as channel:
        await channel.send({"shares": shares})
        with pytest.raises(NoAnswer, match="does not contain the expected 2 valid secret shares"):
            await channel.receive()


async def test_servers_with_different_models_do_not_compute_together(
    tmp_path: Path, model: SecureInferenceModel
) -> None:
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


async def test_each_server_enforces_its_own_quota(tmp_path: Path, model: SecureInferenceModel) -> None:
    async with open_party(tmp_path, model, allowed=1) as party:
        channels = [await announce(party, at, records=2) for at in range(3)]
        for channel in channels:
            await channel.send({"shares": encode_shares([1, 2, 3, 4])})
        for channel in channels:
            async with channel:
                with pytest.raises(NoAnswer, match="exceeds your remaining quota of records"):
                    await channel.receive(MAX_BULK_DATA_MESSAGE_BYTES)


async def test_server_limits_concurrent_requests_per_client(tmp_path: Path, model: SecureInferenceModel) -> None:
    async with open_party(tmp_path, model) as party, await announce(party, 0), await announce(party, 0, nonce="2"):
        with pytest.raises(NoAnswer, match="busy"):
            await announce(party, 0, nonce="3")


# ---- disconnects during the computation


class Workers:
    """Replaces the worker processes with ones that never finish."""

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
async def test_all_workers_stop_when_a_participant_disconnects(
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


async def test_server_and_client_timeouts_stop_the_workers(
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


# ---- secret sharing and quotas


def test_combine_shares_detects_a_corrupted_share() -> None:
    dealt = split_into_shares([5, -7], 2)
    assert combine_shares(dealt, 2) == [5, -7]
    for member in range(5):
        assert combine_shares([[a, b + (at == member)] for at, (a, b) in enumerate(dealt)], 2) is None


def test_quota_is_restored_after_its_period(tmp_path: Path) -> None:
    with closing(ClientQueryQuotaStore(tmp_path / "counts", b"swarm", {b"a": 3, b"b": 1}, 100.0)) as counts:
        assert [counts.spend(b"a", 2, "model", now) for now in (0.0, 99.0, 100.0)] == [True, False, True]
        assert [counts.remaining(asker, 100.0) for asker in (b"a", b"b", b"c")] == [1, 1, 0]
