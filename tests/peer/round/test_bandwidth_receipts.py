"""Exchange and validation of bandwidth receipts."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import QuotaExceeded
from swarmp2p.core.messages import Receipt
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.network.interface import topic_name
from swarmp2p.dataplane.network.messages import encode_transfer_receipts
from swarmp2p.money.bandwidth_receipts import (
    TransferReceiptStore,
    read_bytes_served,
    sign_transfer_receipt,
)
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.round.bandwidth_receipts import (
    MAX_RECEIPT_AMOUNT_PER_ROUND_DATA_BYTE,
    MAX_RECEIPT_MESSAGES_PER_ROUND,
    TransferReceiptExchange,
)
from swarmp2p.testing.memory_swarm import run_all
from tests.core import builders
from tests.peer.memory_swarm_support import FOUR_CHUNKS, NAMES, PATIENT, SEED, THREE, learners, start
from tests.peer.round.bandwidth_receipts_support import receipts_of
from tests.quick_swarm import open_quick_swarm

ROUNDS = 3


@pytest.mark.integration
async def test_receipts_reach_all_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # With the delay, all rounds could finish before any receipt is signed.
    monkeypatch.setattr("swarmp2p.peer.round.bandwidth_receipts.POST_ROUND_RECEIPT_SIGNING_DELAY", 0.0)
    async with open_quick_swarm(
        start(FOUR_CHUNKS), THREE, rounds=ROUNDS, folder=tmp_path, seed=SEED, grace=60, settings=PATIENT
    ) as swarm:
        with trio.fail_after(60):
            await run_all(swarm, learners(FOUR_CHUNKS, THREE))
        addresses = {swarm.keys[name].address for name in THREE}
        known = {name: receipts_of(swarm, tmp_path, name) for name in THREE}
        for name in THREE:
            own = [each for each in known[name] if each.client == swarm.keys[name].address]
            # Each fetched the genesis or updates from somebody.
            assert own
            assert all(
                each.body.size <= MAX_RECEIPT_AMOUNT_PER_ROUND_DATA_BYTE * 6 * swarm.manifest.size for each in own
            )
            assert {each.body.round for each in own} <= set(range(1, ROUNDS + 1))
        # A peer may exit before its last receipts are delivered. All earlier ones reach every member.
        early = [{(each.body, each.client) for each in found if each.body.round < ROUNDS} for found in known.values()]
        assert early[0]
        assert all(each == early[0] for each in early)
        served = {body.server for body, _ in early[0]}
        assert served <= addresses
        assert sum(body.size for body, _ in early[0]) >= (len(THREE) - 1) * 4 * (CHUNK_SIZE - 1024)


@pytest.mark.integration
async def test_old_receipts_are_compacted_into_totals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, rounds in (("RECEIPT_COMPACTION_INTERVAL_ROUNDS", 2), ("MAX_RECEIPT_AGE_ROUNDS", 1)):
        monkeypatch.setattr(f"swarmp2p.peer.round.bandwidth_receipts.{name}", rounds)
    monkeypatch.setattr("swarmp2p.peer.round.bandwidth_receipts.POST_ROUND_RECEIPT_SIGNING_DELAY", 0.0)
    async with open_quick_swarm(
        start(FOUR_CHUNKS), THREE, rounds=6, folder=tmp_path, seed=SEED, grace=60, settings=PATIENT
    ) as swarm:
        with trio.fail_after(60):
            await run_all(swarm, learners(FOUR_CHUNKS, THREE))
        members = {key.address for key in swarm.keys.values()}
        for name in THREE:
            assert {each.body.round for each in receipts_of(swarm, tmp_path, name)} <= {4, 5, 6}
            served = read_bytes_served(tmp_path / name / DOWNLOAD_RECEIPTS_DB_FILE, swarm.chain.domain, members)
            assert {round_ for round_, _ in served} >= {1, 2, 3, 4, 5}


@pytest.mark.integration
async def test_receipts_are_stored_again_after_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failed: list[str] = []

    def at_first_full(name: str) -> None:
        real = getattr(TransferReceiptStore, name)

        def method(*args: Any) -> Any:
            if name not in failed:
                failed.append(name)
                raise QuotaExceeded("No room.", "Make some.")
            return real(*args)

        monkeypatch.setattr(TransferReceiptStore, name, method)

    at_first_full("__init__")
    at_first_full("add_all")
    monkeypatch.setattr("swarmp2p.peer.round.bandwidth_receipts.POST_ROUND_RECEIPT_SIGNING_DELAY", 0.0)
    monkeypatch.setattr("swarmp2p.peer.round.bandwidth_receipts.DISK_FULL_RETRY_DELAY", 0.0)
    async with open_quick_swarm(
        start(FOUR_CHUNKS), THREE, rounds=ROUNDS, folder=tmp_path, seed=SEED, grace=60, settings=PATIENT
    ) as swarm:
        with trio.fail_after(60):
            await run_all(swarm, learners(FOUR_CHUNKS, THREE))
        assert failed == ["__init__", "add_all"]
        assert all(receipts_of(swarm, tmp_path, name) for name in THREE)


@pytest.mark.integration
@pytest.mark.parametrize(
    "how", ["foreign key", "of another author", "too much", "long ago", "about oneself", "rubbish"]
)
async def test_invalid_receipts_are_discarded(tmp_path: Path, how: str) -> None:
    names = NAMES[:2]
    async with open_quick_swarm(start(3), names, rounds=1, folder=tmp_path, seed=SEED) as swarm:
        alice, bob = (swarm.keys[name] for name in names)
        topic = topic_name(swarm.manifest.chain_id, swarm.manifest.contract, "receipts")
        with trio.fail_after(60):
            async with swarm.peer("alice", learners(3)["alice"]) as peer, swarm.peer("bob", learners(3)["bob"]):
                hosts = swarm.network.hosts
                await hosts[bob.address].wait_subscribers(topic, [alice.address])
                body, key = Receipt(1, alice.address, 10), bob
                if how == "foreign key":
                    key = Key.from_seed("nobody")
                elif how == "of another author":
                    body, key = Receipt(1, bob.address, 10), alice
                elif how == "too much":
                    body = Receipt(1, alice.address, 2**60)
                elif how == "long ago":
                    body = Receipt(2**30, alice.address, 10)
                elif how == "about oneself":
                    body = Receipt(1, bob.address, 10)
                data = encode_transfer_receipts(
                    [(body, sign_transfer_receipt(body, key, swarm.chain.domain).signature)]
                )
                await hosts[bob.address].publish(topic, b"rubbish" if how == "rubbish" else data)
                good = Receipt(1, alice.address, 12)
                signed = sign_transfer_receipt(good, bob, swarm.chain.domain)
                await hosts[bob.address].publish(topic, encode_transfer_receipts([(good, signed.signature)]))
                async for _ in peer.rounds():
                    pass
        found = receipts_of(swarm, tmp_path, "alice")
        forged = [each for each in found if each.body == body]
        assert forged == []
        assert any(each.client == bob.address and each.body.size >= 12 for each in found)


ALICE, BOB, CAROL = (Key.from_seed(name) for name in NAMES[:3])
DOMAIN = b"\3" * 32


def metering() -> TransferReceiptExchange:
    keys = [ALICE, BOB, *(Key.from_seed(f"member {number}") for number in range(210))]
    members = tuple(builders.member(index, address=key.address) for index, key in enumerate(keys))
    context = SimpleNamespace(
        view=replace(builders.collecting(), members=members), config=builders.CONFIG, domain=DOMAIN,
        manifest=SimpleNamespace(chain_id=1, contract=bytes(20)), fetcher=SimpleNamespace(received={}),
    )  # fmt: skip
    return TransferReceiptExchange(cast(Context, context), MessageDelivery(cast(Context, context)))


def message(count: int = 1, *, about: int = 3, **changes: Any) -> bytes:
    first = Receipt(about, ALICE.address, 9)
    bodies = [first, *(Receipt(3, Key.from_seed(f"member {number}").address, 9) for number in range(count - 1))]
    bodies[-1] = replace(bodies[-1], **changes)
    return encode_transfer_receipts([(body, sign_transfer_receipt(body, BOB, DOMAIN).signature) for body in bodies])


@pytest.mark.parametrize(
    "data",
    [
        message(200, round=4),
        message(200, round=2**30),
        message(200, size=2**60),
        message(200, server=ALICE.address),
        message(200, server=BOB.address),
        message(200, server=CAROL.address),
    ],
    ids=["two rounds", "of no round of now", "too much", "twice about one", "about oneself", "about no member"],
)
def test_implausible_receipts_are_rejected_before_signature_verification(
    data: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmp2p.peer.round.bandwidth_receipts.verify_transfer_receipt", None)
    assert not metering()._is_valid(BOB.address, data)
    assert not metering()._is_valid(CAROL.address, message())


@pytest.mark.integration
def test_receipt_messages_are_rate_limited_per_author_and_round(monkeypatch: pytest.MonkeyPatch) -> None:
    meter = metering()
    assert [meter._is_valid(BOB.address, message()) for _ in range(MAX_RECEIPT_MESSAGES_PER_ROUND + 2)] == [
        True
    ] * MAX_RECEIPT_MESSAGES_PER_ROUND + [False] * 2
    assert meter._is_valid(BOB.address, message(about=4)), "a new round"
    assert [metering()._is_valid(BOB.address, message(200)) for _ in range(2)] == [True, True]
    large = metering()
    assert [large._is_valid(BOB.address, message(200)) for _ in range(3)] == [True, True, False]
