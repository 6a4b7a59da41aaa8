"""Peers save proofs of equivocation, and a command uses them to slash the stake."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.messages import Attestation, Claim, RoundMessage, Signed
from swarmp2p.dataplane.network.interface import topic_name
from swarmp2p.dataplane.network.messages import SignedRoundMessage, encode_signed_round_message
from swarmp2p.money.misconduct_proofs import MisconductProof, save_proof_if_equivocating
from swarmp2p.money.payments import open_money, prove
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.round import attestations as module
from swarmp2p.peer.round.attestations import RoundMessenger
from tests.control.chain.paid_swarm import paid_swarm
from tests.core import builders
from tests.peer.memory_swarm_support import NAMES, SEED, SMALL, learners, start
from tests.quick_swarm import open_quick_swarm

CLAIM = Claim(3, b"\1" * 32, 0, 0, b"\2" * 32)


def signed(body: RoundMessage, key: Key, domain: bytes) -> Signed:
    return Signed(body, key.address, key.sign(signing_digest(body, domain, keccak256)))


def test_proof_is_saved_once_and_round_trips(tmp_path: Path) -> None:
    key, domain = Key.from_seed("liar"), b"\3" * 32
    one, other = (signed(replace(CLAIM, digest=bytes([number]) * 32), key, domain) for number in (2, 9))
    current = RoundMergeState(3, CLAIM.inputs, 0.0, k=1)
    assert save_proof_if_equivocating(current, one, tmp_path / "evidence") is None
    current.add(one)
    assert save_proof_if_equivocating(current, one, tmp_path / "evidence") is None
    for _ in range(2):
        proof = save_proof_if_equivocating(current, other, tmp_path / "evidence")
        assert proof == MisconductProof(one, other, 0)
    (path,) = (tmp_path / "evidence").iterdir()
    assert MisconductProof.load(path, domain) == proof
    with pytest.raises(ConfigError, match="does not prove that a member of this swarm signed contradictory messages"):
        MisconductProof.load(path, b"\4" * 32)
    for text in ("", "[]", '{"messages": ["00", "00"]}', path.read_text().replace(b"claim".hex(), "00" * 5)):
        (tmp_path / "bad.json").write_text(text)
        with pytest.raises(ConfigError, match=r"bad\.json is not evidence of misconduct: "):
            MisconductProof.load(tmp_path / "bad.json", domain)


@pytest.mark.integration
async def test_peers_save_proof_when_a_member_equivocates(tmp_path: Path) -> None:
    """Dave runs an honest peer, while the test publishes conflicting claims with his key."""
    async with open_quick_swarm(start(SMALL), NAMES, rounds=1000, folder=tmp_path, seed=SEED) as swarm:
        dave, model = swarm.keys["dave"], swarm.chain.model
        topic = topic_name(swarm.manifest.chain_id, swarm.manifest.contract, "round")
        evidence = [tmp_path / name / "evidence" for name in NAMES[:3]]

        async def run(name: str) -> None:
            async with swarm.peer(name, learners()[name]) as peer:
                async for _ in peer.rounds():
                    pass

        async def lie() -> None:
            while not any(folder.exists() for folder in evidence):
                await swarm.chain.wait_for_block()
                host = swarm.network.hosts.get(dave.address)
                if host is None or not model.k:
                    continue
                for digest in (b"\7" * 32, b"\x08" * 32):
                    lie = signed(Claim(model.round, model.inputs, 0, 0, digest), dave, swarm.chain.domain)
                    await host.publish(topic, encode_signed_round_message(lie.body, lie.signature))

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(run, name)
                await lie()
                nursery.cancel_scope.cancel()
        found = [path for folder in evidence if folder.exists() for path in folder.iterdir()]
        assert {MisconductProof.load(path, swarm.chain.domain).first.signer for path in found} == {dave.address}


@pytest.mark.integration
async def test_proof_slashes_the_stake_once(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 2, min_stake=50) as swarm:
        for member in range(2):
            await swarm.enrol(member)
        await swarm.submit(0, 1)
        view = await swarm.contract(0).state()
        claim = replace(CLAIM, round=view.round, inputs=view.inputs)
        pair = [signed(replace(claim, digest=bytes([n]) * 32), swarm.keys[1], swarm.domain) for n in (2, 9)]
        path = MisconductProof(pair[0], pair[1], 0).save(tmp_path / "evidence")
        async with open_money(swarm.manifest, swarm.keys[0]) as money:
            assert await prove(money, [path]) == {swarm.keys[1].address: 50}
            assert await prove(money, [path]) == {}
            assert (await money.treasury.totals()).taken == 50


async def test_bad_sync_response_affects_only_that_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Decoding errors are contained, and messages that do not fit the round are neither kept nor used as proof."""
    key, domain = Key.from_seed("liar"), b"\3" * 32
    view = replace(builders.merging(), members=(builders.member(0, address=key.address),))
    current = RoundMergeState(3, view.inputs, 0.0, members=view.members, k=2, submitted=1)
    stream = SimpleNamespace(send_all=trio.lowlevel.checkpoint, aclose=trio.lowlevel.checkpoint)
    woken: list[None] = []

    async def open_stream(*_: object) -> object:
        return stream

    async def nothing(*_: object) -> None:
        pass

    async def receive(*_: object) -> object:
        if answers:
            return answers.pop()
        raise KeyError("no multicodec has this code")

    context: Any = SimpleNamespace(contract=SimpleNamespace(look=lambda: None),
        manifest=SimpleNamespace(chain_id=1, contract=bytes(20)), host=SimpleNamespace(open_stream=open_stream),
        view=view, domain=domain, store=SimpleNamespace(round=current, me=bytes(20)),
        notify_change=lambda: woken.append(None), name_of=bytes.hex, config=None, monotonic_time=lambda: 0.0,
        site=SimpleNamespace(home=SimpleNamespace(path=tmp_path, journal=CrashRecoveryJournal(Path(":memory:")))),
        emit=lambda *_, **__: None,
    )  # fmt: skip
    claims = [replace(CLAIM, inputs=view.inputs, slice=slice_) for slice_ in (0, 5)]
    short = Attestation(3, view.inputs, 0, b"\5" * 32, (b"\6" * 32,), 1)
    bodies: list[RoundMessage] = [*claims, short]
    answers = [
        [SignedRoundMessage(each.body, each.signature) for each in (signed(body, key, domain) for body in bodies)]
    ]
    monkeypatch.setattr(module, "send_round_messages_request", nothing)
    monkeypatch.setattr(module, "receive_round_messages_response", receive)
    messages = RoundMessenger(context, MessageDelivery(context), lambda *_: None)
    for _ in range(2):
        await messages._sync_with(key.address, 3)
    assert [each.body for each in current.messages()] == claims[:1]
    assert woken == [None]
    assert list(tmp_path.iterdir()) == []
