"""A masked update cannot be recovered in the scenario of masked_run.py.

The adversary has every transmitted update, the chain node's data, control over the victim's view of the chain, the
colluders' keys, and copies of the victim's home.
"""

import json
from collections.abc import Iterable
from itertools import combinations, product

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, load_key
from swarmp2p.core.contract_events import Opened
from swarmp2p.core.types import Address
from swarmp2p.ml.merge.secure_aggregation import derive_pairwise_mask_seed
from tests.peer.masked_run import (
    AGAIN,
    COLLUDERS,
    HONEST,
    OTHERS,
    SIZE,
    VICTIM,
    Held,
    Masked,
    contents,
    live_through_it,
)

pytestmark = pytest.mark.integration

CHANCE = 8 / SIZE**0.5
"""Random noise exceeds this correlation with an update once in 10^15 times."""


@pytest.fixture(scope="module")
def held(tmp_path_factory: pytest.TempPathFactory) -> Held:
    return live_through_it(tmp_path_factory.mktemp("swarm"))


class Knowledge:
    """What can be computed from the chain, members' keys and drafts' keys.

    Args:
        keys: of members, from their homes.
        drafts: the keys of drafts.
    """

    def __init__(self, held: Held, keys: Iterable[Key], drafts: Iterable[X25519PrivateKey]) -> None:
        self._salt = held.evidence.view.salt
        self._heads = {each.round: each.head for each in held.evidence.records if isinstance(each, Opened)}
        self._keys = {key.address: key for key in keys}
        self._drafts = {key.public_key().public_bytes_raw(): key for key in (*drafts, held.made_up)}
        self._public = {key.address: key.public for key in held.keys.values()}

    def seed(self, masked: Masked, other: Address) -> bytes | None:
        """Return the pairwise mask seed, or None unless a member key and a draft key of the pair are known."""
        roster, secrets = masked.roster, []
        pair = masked.account, other
        for mine, its in (pair, pair[::-1]):
            if mine in self._keys:
                secrets.append(self._keys[mine].exchange(self._public[its]))
                break
        for mine, its in (pair, pair[::-1]):
            if roster[mine] in self._drafts:
                public = X25519PublicKey.from_public_bytes(roster[its])
                secrets.append(self._drafts[roster[mine]].exchange(public))
                break
        if len(secrets) < 2:
            return None
        secrets.append(masked.declared)
        return derive_pairwise_mask_seed(secrets, self._salt, masked.round, self._heads[masked.round], roster.items())

    def left(self, masked: Masked) -> np.ndarray:
        """Return the update with all known masks removed."""
        begin = 8 + int.from_bytes(masked.file[:8], "little")
        offset, _ = json.loads(masked.file[8:begin])["way@0"]["data_offsets"]
        left = np.frombuffer(masked.file, "<u2", 2 * SIZE, begin + offset).copy()
        for other in masked.roster.keys() - {masked.account}:
            seed = self.seed(masked, other)
            if seed is not None:
                stream = Cipher(algorithms.AES(seed[:16]), modes.CTR(bytes(16))).encryptor()
                mask = np.frombuffer(stream.update(bytes(len(masked.file))), "<u2", 2 * SIZE, offset)
                left += -mask if masked.account < other else mask
        return left.view(np.int16)


@pytest.fixture(scope="module")
def known(held: Held) -> Knowledge:
    """The knowledge of the colluders, who have the victim's disk."""
    keys = [load_key(held.homes[-1] / KEY_FILE), *(held.keys[name] for name in COLLUDERS)]
    return Knowledge(held, keys, [each.draft_key for each in held.of(COLLUDERS)])


def combined(signs: np.ndarray, rows: np.ndarray) -> np.ndarray:
    """Sums and differences of rows, modulo 2^16; float64 holds them exactly, and is quick."""
    made: np.ndarray = (signs.astype(np.float64) @ rows).astype(np.int64).astype(np.uint16).view(np.int16)
    return made


def correlations(some: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Return the correlation of each row of `some` with each row of `others`."""

    def normalize(rows: np.ndarray) -> np.ndarray:
        rows = rows - rows.mean(axis=1, keepdims=True)
        made: np.ndarray = rows / np.linalg.norm(rows, axis=1, keepdims=True)
        return made

    found: np.ndarray = normalize(some.astype(np.float64)) @ normalize(others.astype(np.float64)).T
    return found


def rounds_of(held: Held) -> dict[int, list[Masked]]:
    """What honest members masked in each closed round."""
    found: dict[int, list[Masked]] = {}
    for each in held.of(HONEST):
        found.setdefault(each.round, []).append(each)
    return found


def has_one_roster(held: Held, masked: list[Masked]) -> bool:
    """Return whether all members saw the same roster, so that their masks cancel."""
    return all(each.roster == masked[0].roster for each in masked)


def test_scenario_produces_the_planned_merges_and_aborts(held: Held) -> None:
    """Otherwise the other tests would prove less than they claim."""
    merged = {round_ for round_, result in held.evidence.results.items() if any(result.merged)}
    by_round = rounds_of(held)
    assert [(round_ in merged, has_one_roster(held, masked)) for round_, masked in by_round.items()] == [
        (False, True),
        (True, True),
        (False, False),
        (True, True),
        (True, True),
    ]
    assert all("too few participants have a verified invitation to the swarm" in each for each in held.refused)
    assert held.refused
    assert min(map(len, by_round.values())) > 1
    *_, last = by_round.values()
    assert last[0].roster.keys() == {held.keys[name].address for name in (VICTIM, "carol", "dave", AGAIN)}


@pytest.mark.enforces("cannot see this site's own update")
def test_no_combination_of_files_is_one_members_update(held: Held, known: Knowledge) -> None:
    """Across any two rounds, each combination is either a sum over all honest members or noise."""
    for rounds in combinations(rounds_of(held).values(), 2):
        files = np.stack([known.left(each) for masked in rounds for each in masked])
        truth = np.stack([each.steps for masked in rounds for each in masked])
        every = np.array([signs for signs in product((-1, 0, 1), repeat=len(files)) if signs > (0,) * len(files)])
        alike = np.full(len(every), fill_value=True)
        for signs, masked in zip(np.split(every, [len(rounds[0])], axis=1), rounds, strict=True):
            alike &= (np.ptp(signs, axis=1) == 0) & (has_one_roster(held, masked) | ~signs.any(axis=1))
        assert np.abs(correlations(combined(every[~alike], files), truth)).max() < CHANCE
        sums = combined(every[alike], files)
        np.testing.assert_array_equal(sums, combined(every[alike], truth))
        assert np.abs(correlations(sums, truth)).max() < min(map(len, rounds)) ** -0.5 + CHANCE


@pytest.mark.parametrize("more", ["the victim's draft key", "all other members"])
def test_update_is_recoverable_with_the_draft_key_or_all_other_members(held: Held, known: Knowledge, more: str) -> None:
    """A positive control for the other tests."""
    colluders = [*OTHERS, *COLLUDERS] if more == "all other members" else [VICTIM, *COLLUDERS]
    drafts = [each.draft_key for each in held.of(colluders)]
    knows = Knowledge(held, [held.keys[name] for name in colluders], drafts)
    for masked in held.of([VICTIM]):
        np.testing.assert_array_equal(knows.left(masked), masked.steps)
        assert abs(correlations(known.left(masked)[None], masked.steps[None]).item()) < CHANCE


def test_no_unmasking_secret_is_stored_on_disk(held: Held) -> None:
    """Searches the victim's and the chain's files, in binary and hex. Public values serve as a positive control."""
    knows = Knowledge(held, held.keys.values(), [each.draft_key for each in held.masked])
    disks = [contents(home) for home in held.homes]
    for masked, disk in zip(held.of([VICTIM]), disks, strict=True):
        public = masked.draft_key.public_key().public_bytes_raw()
        assert public in held.chain
        assert masked.file[-64:] in disk
        secrets = [masked.draft_key.private_bytes_raw()]
        for other in held.of(OTHERS):
            if other.round == masked.round and other.account in masked.roster:
                seed = knows.seed(masked, other.account)
                assert seed is not None
                secrets.append(seed[:16])
        for plain in (masked.weights, masked.steps.tobytes()):
            secrets += [plain[place : place + 32] for place in range(len(plain) - 2 * SIZE, len(plain), 1024)]
        for disk_ in (*disks, held.chain):
            for secret in secrets:
                assert secret not in disk_
                assert secret.hex().encode() not in disk_.lower()
