"""Differential test of the Python contract model against the compiled contract, with valid and invalid calls."""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import astuple, replace
from random import Random

import pytest

from swarmp2p.common.identity import Key, keccak256, recover_address
from swarmp2p.core.config import LATEST_CONTRACT_VERSION, Config
from swarmp2p.core.contract_model import Block, ContractModel, Reverted
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.messages import Attestation, Invite, NodeKey, Vote
from swarmp2p.core.types import CHUNK_SIZE, NO_ADDRESS, NO_DIGEST, Address, Phase, Status, VoteKind, iter_bits
from tests.testing.bare_evm import CallReverted, ContractOnEvm

pytestmark = pytest.mark.integration

START = 1_800_000_000
KEYS = [Key.from_seed(f"member {i}") for i in range(9)]
NODE_KEYS = [Key.from_seed(f"node {i}") for i in range(6)]
SEEDS, STEPS = (*range(9), 36, 42, 73), 80
"""Seed 5 and the last three together cover a success of every call, and every event."""


def config_of(random: Random, contracts: int) -> Config:
    members = random.randint(1, 5)
    f = random.randint(0, min(2, members - 1))
    founders = random.choice((1, random.randint(f + 1, 5)))
    mask_group = random.choice((0, 0, 0, 1, f + 2)) if contracts > 1 else 0
    return Config(
        genesis=random.randbytes(32),
        size=random.choice((0, 1, CHUNK_SIZE, 3 * CHUNK_SIZE, 20 * CHUNK_SIZE + 7)),
        schema=random.randbytes(32),
        update_size=100,
        update_schema=random.randbytes(32),
        rule=random.randbytes(32),
        purpose=random.randbytes(32),
        manifest=random.randbytes(32),
        initial_members=members,
        f=f,
        k_max=random.choice((1, 2, 4, 16)),
        min_updates=f + 2 if mask_group else random.randint(f + 1, f + 2),
        frac_bps=random.choice((0, 3333, 5000, 10_000)),
        collect_timeout=random.choice((30, 100)),
        grace=10 if mask_group else random.choice((0, 10)),
        merge_timeout=50,
        max_missed=random.choice((1, 2)),
        max_rounds=random.choice((3, 8)),
        patience=random.choice((0, 2)),
        abandon_after=random.choice((500, 10_000)),
        k_invite=1 if founders == 1 else f + 1,
        treasury=bytes(20),
        founders=tuple(key.address for key in KEYS[:founders]),
        mask_group=mask_group,
        contracts=contracts,
    )


class Pair:
    """A model and a contract, and calls that go to both."""

    def __init__(self, seed: int, contracts: int) -> None:
        self.random = Random(seed)
        self.config = config_of(self.random, contracts)
        self.evm = ContractOnEvm(self.config, START)
        block = Block(self.evm.number, START)
        self.model = ContractModel.deploy(self.config, self.evm.state().salt, keccak256, block)
        self.counts: Counter[str] = Counter()
        self.known = self.evm.state()
        """The contract's state after the last call that succeeded."""

    def both(self, what: str, on_evm: Callable[[], object], on_model: Callable[[], object]) -> None:
        """Make the same call on both, and assert that both succeed or revert with the same error."""
        evm = model = ""
        try:
            on_evm()
        except CallReverted as error:
            evm = error.name
        try:
            on_model()
        except Reverted as error:
            model = error.name
        assert model == evm, f"{what}: model {model or 'succeeds'}, contract {evm or 'succeeds'}"
        self.counts[f"{what} {evm or 'succeeded'}"] += 1
        if not evm:
            self.known = self.evm.state()

    def check(self) -> None:
        """Assert that the states match.

        Reading the contract's state is slow, so it is refreshed only after successes.
        """
        block = self.model.block
        expected = replace(self.known, block_number=block.number, block_timestamp=block.timestamp)
        found = self.model.state()
        if expected != found:
            fields = zip(expected.__dataclass_fields__, astuple(expected), astuple(found), strict=True)
            raise AssertionError([(name, left, right) for name, left, right in fields if left != right])

    def step(self) -> None:
        random = self.random
        if random.random() < 0.5:
            self.evm.number += 1
            self.evm.timestamp += random.choice((0, 1, 5, 10, 30, 60, 400))
            self.model.block.number, self.model.block.timestamp = self.evm.number, self.evm.timestamp
        early = (self.enrol,) * 6 if len(self.model.members) < self.config.initial_members else ()
        phase = {Phase.COLLECTING: (self.submit,) * 8, Phase.MERGING: (self.finalize,) * 8, Phase.STOPPED: ()}
        rare = (self.enrol, self.ready, self.ready, self.advance, self.advance, self.submit, self.finalize, self.report)
        odd = (
            self.set_addresses,
            self.leaders,
            self.leave,
            self.execute,
            self.execute,
            self.stop_abandoned,
            self.name_key,
        )
        random.choice((*early, *phase[self.model.phase], *rare, *odd))()
        self.check()

    # Calls

    def anyone(self) -> Address:
        members = [self.model.at[index] for index in iter_bits(self.model.held)]
        if members and self.random.random() < 0.9:
            return self.random.choice(members)
        return self.random.choice(KEYS).address

    def usually(self, good: int, *bad: int) -> int:
        return good if self.random.random() < 0.95 else self.random.choice(bad)

    def enrol(self) -> None:
        random = self.random
        key = random.choice(KEYS)
        sender = key.address
        known = self.model.members.get(self.model.account_of(sender))
        now = self.model.block.timestamp
        weight = random.choice((5, 5, 5, 2**32 - 1, 2**32 - 1, 0))
        if weight == 0 and self.config.contracts < 3:  # older contracts have no observers
            weight = self.usually(5, 0)
        invite = Invite(
            invitee=sender if random.random() < 0.95 else KEYS[0].address,
            term=self.usually(known.term if known else 0, 0, 7),
            max_weight=weight,
            expires=self.usually(now + random.choice((100, 1000, 100_000)), now - 1, now),
            stake=self.usually(0, 1),
            purpose=self.config.purpose if random.random() < 0.95 else NO_DIGEST,
            deadline=self.usually(now + 100, now - 1, now),
        )
        signed = invite if random.random() < 0.95 else replace(invite, term=invite.term + 1)
        signers = random.sample(KEYS, random.randint(0, 5))
        if random.random() < 0.8:
            signers += KEYS[: self.config.k_invite]
        signatures = [key.sign(signing_digest(signed, self.evm.domain, keccak256)) for key in signers]
        if random.random() < 0.05:
            signatures.append(b"\x01" * random.choice((64, 65)))
        digest = signing_digest(invite, self.evm.domain, keccak256)
        recovered = [recover_address(digest, signature) or bytes(20) for signature in signatures]
        addresses = b"x" * self.usually(random.randint(0, 256), 257)
        self.both(
            "enrol",
            lambda: self.evm.call(sender, "enrol", astuple(invite), signatures, addresses),
            lambda: self.model.enrol(sender, invite, recovered, addresses),
        )

    def name_key(self) -> None:
        if self.random.random() < 0.7 or self.config.contracts == 1:
            return
        random, owner, key = self.random, self.random.choice(KEYS).address, self.random.choice((*NODE_KEYS, KEYS[8]))
        named = owner if random.random() < 0.9 else KEYS[1].address
        digest = signing_digest(NodeKey(named), self.evm.domain, keccak256)
        signer = (
            recover_address(signing_digest(NodeKey(owner), self.evm.domain, keccak256), key.sign(digest)) or NO_ADDRESS
        )
        self.both(
            "nameKey",
            lambda: self.evm.call(owner, "nameKey", key.address, key.sign(digest)),
            lambda: self.model.name_key(owner, key.address, signer),
        )

    def set_addresses(self) -> None:
        sender, text = self.anyone(), b"y" * self.usually(3, 257)
        self.both(
            "setAddresses",
            lambda: self.evm.call(sender, "setAddresses", text),
            lambda: self.model.set_addresses(sender, text),
        )

    def ready(self) -> None:
        model = self.model
        holders = [model.at[index] for index in iter_bits(model.held & ~model.active)]
        idle = [each for each in holders if model.members[each].standing == Status.IDLE]
        sender = self.random.choice(idle) if idle else self.anyone()
        self.both("ready", lambda: self.evm.call(sender, "ready"), lambda: self.model.ready(sender))

    def submit(self) -> None:
        random, sender = self.random, self.anyone()
        waiting = [self.model.at[index] for index in iter_bits(self.model.held & ~self.model.submitted)]
        if waiting and random.random() < 0.8:
            sender = random.choice(waiting)
        round_ = self.usually(self.model.round, self.model.round + 1, 0)
        digest = random.randbytes(32) if random.random() < 0.97 else NO_DIGEST
        weight = self.usually(random.randint(1, 5), 0, 6, 2**32 - 1)
        metric = random.choice((0, 1, -1, 2**63 - 1, -(2**63)))
        flags = self.usually(random.choice((0, 4, 5, 6, 7)), 1, 2, 8, 255)
        arguments = (round_, digest, weight, metric, flags)
        self.both(
            "submitUpdate",
            lambda: self.evm.call(sender, "submitUpdate", *arguments),
            lambda: self.model.submit_update(sender, *arguments),
        )

    def advance(self) -> None:
        sender = self.anyone()
        idle = [self.random.randrange(10) for _ in range(self.random.choice((0, 0, 1, 3)))]
        self.both("advance", lambda: self.evm.call(sender, "advance", idle), lambda: self.model.advance(sender, idle))

    def finalize(self) -> None:
        random, model = self.random, self.model
        round_ = self.usually(model.round, model.round + 1)
        excluded = 0
        for index in iter_bits(model.submitted):
            if random.random() < 0.2:
                excluded |= 1 << index
        if random.random() < 0.03:
            excluded |= 1 << 9
        merged = random.randbytes(32) if random.random() < 0.85 else NO_DIGEST
        k = self.usually(model.k if merged != NO_DIGEST else 0, model.k + 1)
        slices = tuple(random.randbytes(32) for _ in range(k))
        wanted = [key for key in (*KEYS, *NODE_KEYS) if key.address in model.members]
        if random.random() < 0.1 or not wanted:
            wanted = KEYS
        signers = random.sample(wanted, random.randint(min(len(wanted), self.config.f), len(wanted)))
        if signers and random.random() < 0.03:
            signers.append(signers[0])
        signatures: list[tuple[int, bytes]] = []
        pairs: list[tuple[int, Address]] = []
        for key in signers:
            mask = (1 << model.k) - 1 if random.random() < 0.85 else random.choice((random.getrandbits(20), 0))
            body = Attestation(round_, model.inputs, excluded, merged, slices, mask)
            digest = signing_digest(body, self.evm.domain, keccak256)
            signature = key.sign(digest if random.random() < 0.98 else keccak256(digest))
            signatures.append((mask, signature))
            pairs.append((mask, recover_address(digest, signature) or bytes(20)))
        sender = self.anyone()
        self.both(
            "finalize",
            lambda: self.evm.call(sender, "finalize", round_, excluded, merged, slices, signatures),
            lambda: model.finalize(sender, round_, excluded, merged, slices, pairs),
        )

    def leave(self) -> None:
        sender = self.anyone()
        if self.random.random() < 0.5:
            sender = self.model.owner_of(sender)
        if self.random.random() < 0.3:
            self.both("leave", lambda: self.evm.call(sender, "leave"), lambda: self.model.leave(sender))

    def execute(self) -> None:
        random, model = self.random, self.model
        kinds = (VoteKind.EXPEL, VoteKind.EXPEL_AND_SLASH, VoteKind.ACQUIT, VoteKind.ROLLBACK, VoteKind.REOPEN)
        kind = random.choice(kinds)
        if model.phase is Phase.STOPPED and random.random() < 0.8:
            kind = VoteKind.REOPEN
        elif random.random() < 0.05:
            kind = VoteKind.STOP
        arg, target = 0, NO_ADDRESS
        if kind is VoteKind.ROLLBACK:
            arg = random.choice(
                (0, model.best_round, model.results[model.head_round].parent_round, model.head_round, 2)
                if model.head_round
                else (0, 1)
            )
        elif kind is VoteKind.REOPEN:
            arg = model.merged_rounds + self.usually(3, 0)
        else:
            arg, target = self.usually(0, 1), random.choice((*KEYS, *NODE_KEYS)).address
        now = model.block.timestamp
        vote = Vote(kind, target, arg, self.usually(model.ballot, model.ballot + 1), self.usually(now, now - 1))
        owners = {model.owner_of(model.at[index]) for index in iter_bits(model.voters)} - {model.owner_of(target)}
        wanted = [key for key in KEYS if key.address in owners]
        signers = random.sample(wanted, random.randint(len(wanted) // 2, len(wanted))) + random.sample(KEYS, 1)
        signatures = [key.sign(signing_digest(vote, self.evm.domain, keccak256)) for key in signers]
        sender = self.anyone()
        self.both(
            "execute",
            lambda: self.evm.call(sender, "execute", astuple(vote), signatures),
            lambda: model.execute(sender, vote, [key.address for key in signers]),
        )

    def stop_abandoned(self) -> None:
        sender = self.anyone()
        self.both(
            "stopAbandoned",
            lambda: self.evm.call(sender, "stopAbandoned"),
            lambda: self.model.stop_abandoned(sender),
        )

    def report(self) -> None:
        sender, flags = self.anyone(), self.random.choice((4, 5, 6, 7, 0, 1, 9))
        self.both(
            "report", lambda: self.evm.call(sender, "report", -5, flags), lambda: self.model.report(sender, -5, flags)
        )

    def leaders(self) -> None:
        round_ = self.usually(self.model.round, 0)
        found: list[object] = []
        self.both(
            "leaders",
            lambda: found.append(self.evm.call(self.anyone(), "leaders", round_)),
            lambda: found.append(self.model.leaders(round_)),
        )
        if found:
            words, accounts = found
            assert isinstance(words, bytes)
            assert isinstance(accounts, tuple)
            assert words[64:] == b"".join(bytes(12) + account for account in accounts)


def calls_on_both(seeds: Iterable[int], contracts: int = LATEST_CONTRACT_VERSION) -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in seeds:
        print(f"seed {seed}")
        pair = Pair(seed, contracts)
        pair.check()
        for _ in range(STEPS):
            pair.step()
        counts += pair.counts
    return counts


def test_model_matches_the_contract_on_random_calls() -> None:
    counts = calls_on_both(SEEDS)
    calls = ("enrol", "setAddresses", "ready", "submitUpdate", "advance", "finalize", "report", "leaders")
    for call in (*calls, "nameKey", "leave", "execute", "stopAbandoned"):
        assert counts[f"{call} succeeded"] > 0, counts
    errors = {name.split()[1] for name in counts}
    assert len(errors) > 24, sorted(errors)


@pytest.mark.parametrize("version", range(1, LATEST_CONTRACT_VERSION))
def test_model_matches_earlier_contract_versions(version: int) -> None:
    """Swarms keep the contracts that they were founded with, and an audit replays them."""
    counts = calls_on_both(range(4), contracts=version)
    for call in ("enrol", "submitUpdate", "advance", "finalize", "execute"):
        assert counts[f"{call} succeeded"] > 0, counts
