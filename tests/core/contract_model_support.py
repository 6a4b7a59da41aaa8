"""A `ContractModel` with enrolled members, its usual calls, and a matcher for its reverts."""

import hashlib
from dataclasses import replace

import pytest

from swarmp2p.core.config import Config
from swarmp2p.core.contract_model import Block, ContractModel, Reverted
from swarmp2p.core.messages import Invite, Vote
from swarmp2p.core.types import NO_ADDRESS, NO_DIGEST, Address, VoteKind

START = 1_800_000_000
FAR = 2**40 - 1
MEMBERS: list[Address] = [bytes([i + 1]) * 20 for i in range(6)]
STRANGER: Address = b"\xee" * 20
KEY: Address = b"\xcc" * 20
CONFIG = Config(
    genesis=b"g" * 32, size=2**20, schema=NO_DIGEST, update_size=2**20, update_schema=NO_DIGEST, rule=NO_DIGEST,
    purpose=NO_DIGEST, manifest=NO_DIGEST, initial_members=4, f=1, k_max=2, min_updates=2, frac_bps=5000,
    collect_timeout=600, grace=60, merge_timeout=600, max_missed=2, max_rounds=10, patience=0, abandon_after=86_400,
    k_invite=1, treasury=bytes(20),
    founders=tuple(MEMBERS[:4]),
)  # fmt: skip


def keccak(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def swarm(members: int = 4, **changes: int) -> ContractModel:
    config = replace(CONFIG, **changes)  # type: ignore[arg-type]
    model = ContractModel.deploy(config, b"s" * 32, keccak, Block(1, START))
    for member in MEMBERS[:members]:
        enrol(model, member)
    return model


def enrol(model: ContractModel, member: Address) -> None:
    model.enrol(member, Invite(member, 0, 10, FAR, 0, NO_DIGEST, FAR), MEMBERS[:1], b"")


def refused(name: str) -> pytest.RaisesExc[Reverted]:
    return pytest.RaisesExc(Reverted, match=f"^{name}$")


def submit(model: ContractModel, *members: int, flags: int = 0) -> None:
    for member in members:
        model.submit_update(MEMBERS[member], model.round, keccak(bytes([model.round, member])), 1, 0, flags)


def finalize(model: ContractModel, excluded: int = 0, merged: bytes = b"m" * 32) -> None:
    signatures = [((1 << model.k) - 1, member) for member in MEMBERS[:2]]
    model.finalize(STRANGER, model.round, excluded, merged, (b"s" * 32,) * model.k, signatures)


def one_round(model: ContractModel, *members: int) -> None:
    submit(model, *members)
    finalize(model)


def join(model, account, signers=(MEMBERS[0],), addresses=b"", **changes):
    """Enroll `account` with an invitation that differs from the usual one by `changes`."""
    invite = Invite(account, 0, 10, FAR, 0, NO_DIGEST, FAR)
    model.enrol(account, replace(invite, **changes), signers, addresses)


def vote(model, kind: VoteKind, target=NO_ADDRESS, arg=0, signers=MEMBERS):
    model.execute(STRANGER, Vote(kind, target, arg, model.ballot, FAR), signers)


def advance_after(model, seconds, idle=()):
    model.block.timestamp += seconds
    model.advance(STRANGER, idle)
