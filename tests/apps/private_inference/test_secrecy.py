"""f colluding members learn nothing about a record, and the client learns only the answer.

Every byte that a member receives is recorded after TLS decryption. Two queries, each with many copies of one record,
must be indistinguishable to any f members, in each message and in each value that they can reconstruct. Deliberate
leaks show that the check works.
"""

import json
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from swarmp2p.apps.private_inference import client, coordinator
from swarmp2p.apps.private_inference.channel import AuthenticatedChannel, AuthenticatedChannelFactory
from swarmp2p.apps.private_inference.model_file import SecureInferenceModel
from swarmp2p.apps.private_inference.secret_sharing import (
    FIELD_PRIME,
    INPUT_FRACTION_BITS,
    MAX_INPUT_MAGNITUDE,
    SHARE_BYTES,
    decode_shares,
    lagrange_interpolate,
    split_into_shares,
)
from swarmp2p.common.identity import Key
from tests.apps.private_inference.party import ASKER, KEYS, markov, model_of, network, open_party

pytestmark = pytest.mark.integration

COPIES = 32
MODULI = (2**8, 2**64, 2**128, 2**256, FIELD_PRIME)
"""Numbers are compared in full and by their low bits."""
OUTSIDER, QUESTION = 0, "question"
"""The client's party number (members start at 1), and the message label of its shares."""
NUMBERS = {key.address: number for number, key in enumerate([ASKER, *KEYS])}


@dataclass
class Transcript:
    """All messages that were exchanged for one query."""

    words: dict[tuple[int, int], list[Any]] = field(default_factory=lambda: defaultdict(list))
    """By sender and receiver, without shares and nonces."""
    numbers: dict[Any, dict[tuple[int, int], list[int]]] = field(default_factory=lambda: defaultdict(dict))
    """By the message's label, then by sender and receiver."""

    def read(self, way: tuple[int, int], data: bytes) -> None:
        """Parse the bytes of one direction. Between members, one JSON message precedes the MPyC traffic."""
        at = 0
        while at < len(data) and (OUTSIDER in way or not at):
            end = at + 4 + int.from_bytes(data[at : at + 4], "big")
            said, at = json.loads(data[at + 4 : end]), end
            if shares := said.pop("shares", None):
                self.numbers[QUESTION][way] = decode_shares(shares, len(shares) * 3 // 4 // SHARE_BYTES)
            self.words[way].append({key: value for key, value in said.items() if key not in ("nonce", "link")})
        while at < len(data):
            label, size = struct.unpack_from("<qI", data, at)
            assert size % SHARE_BYTES == 0, "something else than numbers, such as a pickle"
            assert way not in self.numbers[label]
            first, at = at + 12, at + 12 + size
            self.numbers[label][way] = [
                int.from_bytes(data[i : i + SHARE_BYTES], "little") for i in range(first, at, SHARE_BYTES)
            ]

    def known_to(self, members: Sequence[int]) -> dict[Any, list[int]]:
        """Return what these members receive, what each dealer's shares combine to, and the values opened to them."""
        known = {}
        for label, ways in self.numbers.items():
            got = {way: numbers for way, numbers in ways.items() if way[1] in members}
            known |= {(label, *way): numbers for way, numbers in got.items()}
            for sender in {sender for sender, _ in got} - set(members):
                if len(dealt := {to: numbers for (by, to), numbers in got.items() if by == sender}) > 1:
                    known[label, "dealt by", sender] = lagrange_interpolate(dealt)
            for member in members:
                if _is_opening(ways):
                    shown = {by: numbers for (by, to), numbers in ways.items() if member in (by, to)}
                    known[label, "opened to", member] = lagrange_interpolate(shown)
        return known


def _is_opening(ways: dict[tuple[int, int], list[int]]) -> bool:
    """In an opening, each sender sends the same numbers to all receivers. A dealer sends different ones to each."""
    shown = {by: numbers for (by, _), numbers in ways.items()}
    return all(numbers == shown[by] for (by, _), numbers in ways.items())


async def record_query(folder: Path, model: SecureInferenceModel, records: Any, f: int = 1) -> Transcript:
    heard: dict[tuple[int, int], bytearray] = defaultdict(bytearray)
    begin, secure, receive = (
        AuthenticatedChannelFactory.__init__,
        AuthenticatedChannelFactory._handshake,
        AuthenticatedChannel.receive_bytes,
    )

    def named(self: Any, key: Key) -> None:
        begin(self, key)
        self.number = NUMBERS[key.address]

    async def secured(self: Any, *args: Any, **options: Any) -> AuthenticatedChannel:
        channel: Any = await secure(self, *args, **options)
        channel.heard = heard[NUMBERS[channel.remote_address], self.number]
        return channel

    async def received(self: Any, most: int | None = None) -> bytes:
        self.heard += (data := await receive(self, most))
        return data

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AuthenticatedChannelFactory, "__init__", named)
        patch.setattr(AuthenticatedChannelFactory, "_handshake", secured)
        patch.setattr(AuthenticatedChannel, "receive_bytes", received)
        async with open_party(folder, model, f) as party:
            await party.ask(records)
    transcript = Transcript()
    for way, data in heard.items():
        transcript.read(way, bytes(data))
    for file in folder.glob("*.sqlite"):  # Reset the quotas for the next query.
        file.unlink()
    return transcript


def differ(these: Sequence[int], those: Sequence[int]) -> bool:
    """Run a Kolmogorov-Smirnov test whose false positive rate is below 1e-11."""
    for modulus in MODULI:
        a, b = (np.sort([float(number % modulus) for number in sample]) for sample in (these, those))
        both = np.concatenate([a, b])
        if np.abs(np.searchsorted(a, both, "right") - np.searchsorted(b, both, "right")).max() ** 2 > 27 * len(a):
            return True
    return False


def distinguishers(one: Transcript, other: Transcript, members: Sequence[int]) -> list[Any]:
    """Return the names of the values by which these members can distinguish the two queries."""
    these, those = one.known_to(members), other.known_to(members)
    assert one.words == other.words
    assert {name: len(each) for name, each in these.items()} == {name: len(each) for name, each in those.items()}
    assert min(map(len, these.values())) >= COPIES
    assert any("opened to" in name for name in these)
    return [name for name in these if differ(these[name], those[name])]


def flaws(transcript: Transcript, f: int) -> Iterator[str]:
    """Yield the leaks that arise from combining messages that each look random."""
    seen: dict[tuple[int, int], list[int]] = defaultdict(list)
    for label, ways in transcript.numbers.items():
        for way, numbers in ways.items():
            seen[way] += numbers
        shown = {by: numbers for (by, _), numbers in ways.items()}
        if _is_opening(ways):
            enough = {by: shown[by] for by in range(1, f + 2)}
            if any(lagrange_interpolate(enough, by) != shown[by] for by in shown):
                yield "a polynomial of a degree above f is opened"
            continue
        if label != QUESTION and len(shown) <= f:
            yield "f members know all that is dealt"
        for sender in shown.keys() if label != QUESTION else [OUTSIDER]:
            *some, (last, values) = [(to, numbers) for (by, to), numbers in ways.items() if by == sender][: f + 1]
            if any(map(int.__eq__, lagrange_interpolate(dict(some), last), values)):
                yield "f shares give the next one away"
    if any(len(set(numbers)) < len(numbers) for numbers in seen.values()):
        yield "a share comes twice"


FAR_APART = [0.0, 0.0], [MAX_INPUT_MAGNITUDE, -MAX_INPUT_MAGNITUDE]
KINDS: dict[str, tuple[Callable[[Path], SecureInferenceModel], Any]] = {
    "linear": (lambda folder: model_of(folder, network(2, 1), "values"), FAR_APART),
    "logistic": (lambda folder: model_of(folder, network(2, 3), "probabilities"), FAR_APART),
    "network": (lambda folder: model_of(folder, network(2, 2, 1), "values", activation="relu"), FAR_APART),
    "markov": (lambda folder: model_of(folder, _rare_symbol(), "likelihood+state"), ([0, 0, 0], [1, 1, 1])),
}


def _rare_symbol() -> dict[str, Any]:
    """The two sequences' products are scaled by other powers of two."""
    return markov(2, 2) | {"emission": np.array([[1, 1e-20], [1, 1e-22]])}


async def record_both_queries(folder: Path, kind: str, f: int = 1) -> list[Transcript]:
    make, records = KINDS[kind]
    return [await record_query(folder, make(folder), [record] * COPIES, f) for record in records]


@pytest.mark.parametrize(
    ("kind", "f"),
    [
        ("network", 1),
        *(pytest.param(kind, 1, marks=pytest.mark.long) for kind in ("linear", "logistic", "markov")),
        pytest.param("network", 2, marks=pytest.mark.long),
    ],
)
async def test_f_members_learn_nothing_but_f_plus_one_recover_the_record(tmp_path: Path, kind: str, f: int) -> None:
    one, other = await record_both_queries(tmp_path, kind, f)
    for members in combinations(range(1, 2 * f + 2), f):
        assert distinguishers(one, other, members) == []
    assert [*flaws(one, f), *flaws(other, f)] == []

    too_many, record = range(1, f + 2), (QUESTION, "dealt by", OUTSIDER)
    assert record in distinguishers(one, other, too_many) or kind == "markov"  # Both sequences have equally many 1s.
    expected = (
        [0, 1, 0, 1] if kind == "markov" else [(int(x) << INPUT_FRACTION_BITS) % FIELD_PRIME for x in FAR_APART[1]] * 2
    )
    assert other.known_to(too_many)[record][:4] == expected


def inject_leak(monkeypatch: pytest.MonkeyPatch, leak: str) -> None:
    program = f"from swarmp2p.apps.private_inference import mpc_arithmetic as arithmetic, worker; {leak}; worker.main()"
    monkeypatch.setattr(coordinator, "WORKER_PROCESS_ARGS", ("-c", program))


async def test_secrecy_check_detects_masks_that_are_too_short(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    inject_leak(monkeypatch, "arithmetic.STATISTICAL_SECURITY_BITS = -16")
    found = distinguishers(*await record_both_queries(tmp_path, "linear"), [1])
    assert [name[1] for name in found] == ["opened to"]


async def test_secrecy_check_detects_the_leak_in_mpycs_builtin_comparison(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This leak is why the worker does not use that comparison unmodified."""
    inject_leak(monkeypatch, "del arithmetic.mpc.np_is_zero_public")
    transcript = await record_query(tmp_path, KINDS["network"][0](tmp_path), [1.0, 2.0])
    assert list(flaws(transcript, 1)) == ["a polynomial of a degree above f is opened"]


async def test_answer_shares_are_rerandomized(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without fresh randomness, each output share would reveal the model's prediction for an input share."""
    monkeypatch.setattr(
        client,
        "split_into_shares",
        lambda numbers, f: [shares * COPIES for shares in split_into_shares(numbers[:2], f)],
    )
    transcript = await record_query(tmp_path, KINDS["linear"][0](tmp_path), [[1.0, 2.0]] * COPIES)
    for member, random in enumerate(split_into_shares([0] * COPIES, 1), 1):
        assert len(set(transcript.numbers[QUESTION][OUTSIDER, member])) == 2
        assert len(set(shares := transcript.numbers[QUESTION][member, OUTSIDER])) == COPIES
        assert not differ(shares, random)
