"""The homes of a founder and a member after many rounds.

Real peers create the swarm and merge its first round. Later rounds are transactions that the two keys sign and the
embedded chain executes, with one block for both updates and one for the merge. They name models that do not exist,
except for the last round, which names the first round's model again. The local records hold one entry per round.
"""

import os
import shutil
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import trio

from benchmarks.speed.age.fast_forward import FastForward, read_counters
from benchmarks.speed.age.member import FOUNDER, MEMBER
from benchmarks.support.processes import Processes
from swarmp2p.common.file_names import BUILTIN_BLOCKCHAIN_DIR
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.audit.record_file import RecordEntry
from swarmp2p.control.audit.record_writer import RecordWriter
from swarmp2p.control.audit.transaction_checks import trim_transaction
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import Transaction
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.fees import GWEI, GasFeeOffer
from swarmp2p.control.chain.history import decode_event_arguments, event_name_of
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.control.devchain.embedded.process import chain_process
from swarmp2p.control.devchain.embedded.rpc_encoding import format_logs, format_transaction
from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE, Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.messages import Attestation
from swarmp2p.core.types import Digest, ValidationReportFlag

HOMES = (FOUNDER, MEMBER)
PORTS_FILE = "ports"
_LOG_FIELDS = ("blockNumber", "blockHash", "transactionHash", "topics", "data", "blockTimestamp")
_GAS_LIMIT = 1_000_000
_ROUNDS_UNTIL_STEADY = 4
"""The number of rounds that are executed before and after a fast forward."""
_FEES = GasFeeOffer(None, 2 * GWEI, GWEI)


@contextmanager
def run_one_round(folder: Path, *options: str) -> Iterator[Processes]:
    """Start the founder and the member in `folder`, and yield once both have loaded a new merged model."""
    ports = (folder / PORTS_FILE).read_text().split()
    program = [sys.executable, "-m", "benchmarks.speed.age.member", *options]
    with closing(Processes()) as processes:
        processes.start(FOUNDER, [*program, str(folder / FOUNDER), ports[0]])
        processes.wait_for("the founder's start", [FOUNDER], started=True)
        ticket = (processes.first(FOUNDER, started=True) or {})["ticket"]
        processes.start(MEMBER, [*program, str(folder / MEMBER), ports[1], *filter(None, [ticket])])
        processes.wait_for("a merge", HOMES, waiting=True)
        yield processes
        processes.end_input()
    time.sleep(2)  # The chain exits after the founder.


def generate_homes(folder: Path, sizes: Sequence[int], *, executes: bool = True) -> None:
    """Write both homes to `folder / str(rounds)` for each number of rounds in `sizes`.

    Unless it `executes` all rounds, most of them come from `fast_forward`.
    """
    growing = folder / "growing"
    shutil.rmtree(growing, ignore_errors=True)
    growing.mkdir(parents=True)
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in HOMES]
        (growing / PORTS_FILE).write_text(" ".join(str(server.getsockname()[1]) for server in servers))
    with run_one_round(growing):
        pass
    manifest = load_manifest(growing / FOUNDER / "swarm.toml")
    record = record_path(growing / FOUNDER, manifest)
    for rounds in sorted(sizes):
        with chain_process(growing / FOUNDER / BUILTIN_BLOCKCHAIN_DIR) as url:
            view, domain = trio.run(_complete_record, url, manifest, record)
        _add_rounds(growing, manifest, view, domain, rounds, executes=executes)
        shutil.copy(record, record_path(growing / MEMBER, manifest))
        shutil.rmtree(folder / str(rounds), ignore_errors=True)
        shutil.copytree(growing, folder / "copy", dirs_exist_ok=True).rename(folder / str(rounds))
    shutil.rmtree(growing)


async def _complete_record(url: str, manifest: Manifest, record: Path) -> tuple[View, Digest]:
    async with RpcClient([url]) as rpc:
        contract = SwarmContract(rpc, manifest.contract, Key.generate().secret)
        view = await contract.state()
        writer = RecordWriter(record, manifest, view.salt, rpc)
        writer.open()
        for logs in await writer.read_new_logs(view.block_number):
            await writer.append(logs)
        return view, await contract.domain()


def _add_rounds(
    folder: Path, manifest: Manifest, view: View, domain: Digest, last_round: int, *, executes: bool
) -> None:
    keys = sorted((key_of(folder / home) for home in HOMES), key=lambda key: key.address)
    now = time.time()

    @contextmanager
    def open_chain() -> Iterator[tuple[EmbeddedChain, _RoundPlayer]]:
        with closing(EmbeddedChain(folder / FOUNDER / BUILTIN_BLOCKCHAIN_DIR, manifest.chain_id, lambda: now)) as chain:
            yield chain, _RoundPlayer(chain, manifest, domain, keys)

    def generate_entries() -> Iterator[RecordEntry]:
        first = view.round
        if not executes:
            with open_chain() as (chain, player):
                for round_ in range(first, first + _ROUNDS_UNTIL_STEADY):
                    counters, head = read_counters(chain, manifest.contract, keys), os.urandom(32)
                    yield player.play(round_, head)
                rounds = range(first + _ROUNDS_UNTIL_STEADY, last_round - _ROUNDS_UNTIL_STEADY)
                yield from FastForward(chain, view, player, counters).write_rounds(rounds, head)
            first = rounds.stop
        with open_chain() as (_, player):
            for round_ in range(first, last_round + 1):
                yield player.play(round_, view.head if round_ == last_round else os.urandom(32))

    with record_path(folder / FOUNDER, manifest).open("ab") as record:
        for round_, entry in enumerate(generate_entries(), view.round):
            record.write(entry.encode())
            if round_ % 1000 == 0:
                print(f"Generated round {round_:,}.", file=sys.stderr)


class _RoundPlayer:
    """A sender of all transactions of a round."""

    REPORT = METRIC_FIXED_POINT_SCALE, int(ValidationReportFlag.HAS_REPORT)

    def __init__(self, chain: EmbeddedChain, manifest: Manifest, domain: Digest, keys: Sequence[Key]) -> None:
        self._chain = chain
        self.contract = manifest.contract
        self._domain = domain
        self.keys = keys
        self._nonces = {key.address: chain.nonce(key.address) for key in keys}

    def play(self, round_: int, merged: Digest) -> RecordEntry:
        entry = RecordEntry([], {}, confirmed=True)
        self._mine([self.sign_update(key, round_, os.urandom(32)) for key in self.keys], entry)
        sealed = next(log for log in entry.logs if event_name_of(log) == "Sealed")
        seal = decode_event_arguments(load_compiled_contract(), "Sealed", sealed)
        self._mine([self.sign_merge(round_, seal["inputs"], seal["k"], merged)], entry)
        return entry

    def finalizer_of(self, round_: int) -> Key:
        return self.keys[round_ % 2]

    def sign_update(self, key: Key, round_: int, digest: Digest) -> bytes:
        return self._sign(key, "submitUpdate", round_, digest, 1, *self.REPORT)

    def sign_merge(self, round_: int, inputs: Digest, k: int, merged: Digest) -> bytes:
        slices, mask = [merged] * k, (1 << k) - 1
        digest = signing_digest(Attestation(round_, inputs, 0, merged, tuple(slices), mask), self._domain, keccak256)
        signatures = [(mask, key.sign(digest)) for key in self.keys]
        return self._sign(self.finalizer_of(round_), "finalize", round_, 0, merged, slices, signatures)

    def _sign(self, key: Key, function: str, *arguments: Any) -> bytes:
        data = load_compiled_contract().functions[function].encode(*arguments)
        transaction = Transaction(self._nonces[key.address], self.contract, data, _GAS_LIMIT, _FEES)
        self._nonces[key.address] += 1
        return transaction.sign(key.secret, self._chain.chain_id)

    def _mine(self, transactions: Sequence[bytes], entry: RecordEntry) -> None:
        outcomes = self._chain.send(transactions)
        assert all(isinstance(outcome, bytes) for outcome in outcomes), outcomes
        for mined in self._chain.pop_newly_mined():
            assert mined.receipt.logs, "The contract has rejected a transaction."
            entry.logs.extend({name: log[name] for name in _LOG_FIELDS} for log in format_logs(mined))
            formatted = format_transaction(mined.block, mined.transaction, mined.index)
            entry.transactions[to_hex(mined.transaction.hash)] = trim_transaction(formatted)
