"""Token, reward and stake commands, against an embedded chain in a separate process."""

import csv
import io
import json
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner, Result

from swarmp2p import PeerSettings, SwarmPeer
from swarmp2p.cli import cli
from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE, Home
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import ChainUnreachable, TransactionFailed
from swarmp2p.core.messages import Receipt
from swarmp2p.core.types import VoteKind
from swarmp2p.money import payments
from swarmp2p.money.bandwidth_receipts import TransferReceiptStore, sign_transfer_receipt
from tests.control.chain.paid_swarm import PaidSwarm, found_paid, homes, paid_swarm
from tests.control.chain.swarm_on_chain import Wall
from tests.peer.swarm_support import Average

pytestmark = pytest.mark.integration

UNITS = 10**18


@dataclass
class Commands:
    """Runs CLI commands on a two-member swarm that pays 1000 per round."""

    folder: Path
    url: str
    swarm: PaidSwarm

    @property
    def manifest(self) -> Path:
        return self.folder / "swarm.toml"

    def run(self, command: str, *options: str, home: int | None = None, fails: bool = False) -> Result:
        arguments = [command, str(self.manifest), *options]
        if home is not None:
            arguments += ["--home", str(self.folder / str(home))]
        result = CliRunner().invoke(cli, arguments)
        assert (result.exit_code != 0) == fails, result.output
        return result

    def do(self, what: Callable[[PaidSwarm], Awaitable[Any]]) -> None:
        """Perform an action on the swarm in place of its peers."""

        async def now() -> None:
            async with RpcClient([self.url]) as rpc:
                await what(replace(self.swarm, rpc=rpc, contracts={}))

        trio.run(now)


async def _rounds(swarm: PaidSwarm) -> None:
    for member in range(2):
        await swarm.enrol(member)
    await swarm.play([0, 1], [0, 1])
    await swarm.play([0, 1], [0, 1])


@pytest.fixture(scope="module")
def commands(tmp_path_factory: pytest.TempPathFactory, chain_url: str) -> Commands:
    folder = tmp_path_factory.mktemp("money")

    async def keys() -> None:
        async with RpcClient([chain_url]) as rpc:
            await homes(rpc, folder, 3)

    trio.run(keys)
    home = str(folder / "0")
    arguments = ["token", "Swarm Money", "SWM", str(100 * UNITS), "--rpc", chain_url, "--home", home, "--json"]
    made = json.loads(CliRunner().invoke(cli, arguments).output)

    async def found() -> PaidSwarm:
        async with RpcClient([chain_url]) as rpc:
            token = bytes.fromhex(made["token"][2:])
            return await found_paid(rpc, folder, 2, Wall(), token=token, min_stake=50, f=0)

    swarm = trio.run(found)
    (folder / "swarm.toml").write_text(render(swarm.manifest))
    commands = Commands(folder, chain_url, swarm)
    commands.do(_rounds)
    return commands


def test_a_peer_waits_until_gas_is_within_its_limit(commands: Commands) -> None:
    """The peer's network address has changed, so it must send a transaction at startup."""
    said: list[str] = []
    scope = trio.CancelScope()

    class Listener(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            said.append(record.getMessage())
            scope.cancel()

    async def opened() -> None:
        home, settings = commands.folder / "0", PeerSettings(max_gas_price=0.5)
        with scope:
            async with SwarmPeer.open(commands.manifest, learner=Average(1.0), weight=10, home=home, settings=settings):
                pytest.fail("It spent more than it may.")

    listener = Listener(logging.WARNING)
    logging.getLogger("swarmp2p.control.chain.fees").addHandler(listener)
    try:
        trio.run(opened)
    finally:
        logging.getLogger("swarmp2p.control.chain.fees").removeHandler(listener)
    assert "exceeds the configured limit of 0.5 gwei" in said[0]


def test_funds_flow_through_fund_transfer_claim_stake_and_withdraw(commands: Commands, tmp_path: Path) -> None:
    run = commands.run
    address = ["0x" + key.address.hex() for key in commands.swarm.keys]
    early = str(run("claim", home=1, fails=True).exception)
    assert "to pay 2 completed rounds in full. Deposit 2000 (0.000000000000002 SWM) with `swarmp2p fund`" in early
    assert run("fund", "1500", home=0).output == (
        "Paid 1500 (0.0000000000000015 SWM) into the reward pool, which now holds 1500 (0.0000000000000015 SWM).\n"
    )
    assert "1500000 means 1.5 for a token" in run("fund", "1.5", home=0, fails=True).output.replace("\n", " ")
    poor = run("fund", "7", home=1, fails=True).exception
    assert isinstance(poor, TransactionFailed)
    assert poor.error == "InsufficientBalance"

    assert run("transfer", address[1], "9", home=0).output.startswith("Transferred 9 (0.000000000000000009 SWM) to 0x")
    given = json.loads(run("balance", address[1], "--json", home=0).output)
    assert (
        run("balance", home=1).output
        == f"{address[1]} has a balance of {given['balance']} (0.000000000000000009 SWM).\n"
    )
    assert (given["account"], given["balance"]) == (address[1], "9")
    too_much = run("transfer", address[0], "10", home=1, fails=True).exception
    assert isinstance(too_much, TransactionFailed)
    assert too_much.error == "InsufficientBalance"

    lines = run("rewards").output.splitlines()
    assert (
        lines[0]
        == "Each completed round pays 1000 (0.000000000000001 SWM), of which 0 % goes to the members that signed its result."
    )
    assert "Round 1: reward 1000 (0.000000000000001 SWM), paid 1000 (0.000000000000001 SWM), not credited yet" in lines
    before = json.loads(run("rewards", "--json").output)
    assert [(each["settled"], each["pot"]) for each in before["rounds"]] == [(False, "1000"), (False, "500")]
    unsettled = {each["address"]: each["unsettled"] for each in before["accounts"]}
    assert unsettled == {address[0]: "750", address[1]: "750"}

    _claim(commands)
    table = list(csv.DictReader(io.StringIO(run("rewards", "--csv", "-").output)))
    assert [(row["round"], row["settled"], row["share"]) for row in table] == [
        ("1", "1", "500"), ("1", "1", "500"), ("2", "0", "250"), ("2", "0", "250"),
    ]  # fmt: skip
    assert run("rewards", "--csv", str(tmp_path / "t.csv")).output == f"Wrote {tmp_path / 't.csv'}.\n"
    assert list(csv.DictReader(io.StringIO((tmp_path / "t.csv").read_text()))) == table
    assert (
        f"the directory {tmp_path / 'none'} does not exist"
        in run("rewards", "--csv", str(tmp_path / "none" / "t.csv"), fails=True).output
    )

    member = run("withdraw", home=1, fails=True).exception
    assert "Run `swarmp2p leave` first" in str(member)
    assert run("stake", "25", home=1).output.endswith("Your total stake is now 75 (0.000000000000000075 SWM).\n")
    assert "the swarm is still running" in str(run("refund", home=0, fails=True).exception)
    run("leave", home=1)
    assert "is locked until 2" in run("withdraw", home=1).output
    assert "can withdraw its stake from Unix time" in run("rewards").output
    # With one member left, one vote is a majority.
    commands.do(lambda swarm: swarm.vote(VoteKind.STOP, [0]))
    assert "Your stake of 75 (0.000000000000000075 SWM) is locked until 2" in run("withdraw", home=1).output
    assert "Cannot fund the reward pool, because the swarm has stopped" in str(
        run("fund", "9", home=0, fails=True).exception
    )
    assert "has no refundable funds" in str(run("refund", home=0, fails=True).exception)


def _claim(commands: Commands) -> None:
    """The pool has enough for one round and a half."""
    run = commands.run
    by_hand = run("claim", "--owner", f"0x{commands.swarm.keys[1].address.hex()}", home=1).output
    assert "The reward pool has insufficient funds to pay 1 completed round in full." in by_hand
    output = run("claim", home=1).output
    assert output.startswith("Paid 500 (0.0000000000000005 SWM) to 0x")
    assert "Settled the rewards of 1 round(s) first. The reward pool has insufficient funds" in output
    assert "Deposit 500 (0.0000000000000005 SWM) with" in output
    # Since contract version 3, the second round cannot be settled for less.
    for options in ((), ("--short",)):
        nothing = run("claim", *options, home=1, fails=True).exception
        assert isinstance(nothing, TransactionFailed)
        assert "has no rewards to claim" in str(nothing)
        assert "the remaining funds are divided when the swarm stops" in str(nothing)


def test_interrupted_payment_is_not_repeated_on_retry(commands: Commands, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node becomes unreachable after the transaction is sent."""
    to = "0x" + "77" * 20

    def balance() -> int:
        return int(json.loads(commands.run("balance", to, "--json", home=0).output)["balance"])

    async def silent(*_: object) -> None:
        raise ChainUnreachable("Cannot reach any blockchain node.")

    with monkeypatch.context() as patched:
        patched.setattr(TransactionSender, "_wait_for_success", silent)
        lost = commands.run("transfer", to, "5", home=0, fails=True).exception
    assert "(transfer) was sent. Run the same command again" in str(lost)
    output = commands.run("transfer", to, "5", home=0).output
    assert "An earlier run of this command already succeeded: its transaction 0x" in output
    assert balance() == 5
    commands.run("transfer", to, "5", home=0)
    assert balance() == 10, "after a clear end, a new payment"
    with monkeypatch.context() as patched:
        patched.setattr(TransactionSender, "_wait_for_success", silent)
        commands.run("transfer", to, "5", home=0, fails=True)
    commands.run("transfer", to, "5", "--again", home=0)
    assert balance() == 20


def test_claim_and_prove_report_slashed_stakes(
    commands: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slashed stake does not go into the reward pool."""
    lost = bytes(19) + b"\7"

    async def claimed(_: object, *, short: bool) -> payments.Paid:
        return payments.Paid(5, 0, (lost,))

    async def proven(*_: object) -> dict[bytes, int]:
        return {lost: 50}

    monkeypatch.setattr(payments, "claim", claimed)
    monkeypatch.setattr(payments, "prove", proven)
    assert commands.run("claim", home=1).output.endswith(f" Slashed the stake of 0x{lost.hex()}.\n")
    output = commands.run("prove", str(tmp_path / "evidence.json"), home=1).output
    assert output == f"Slashed the stake of 0x{lost.hex()} (50 (0.00000000000000005 SWM)).\n"


def test_transfer_fails_above_the_gas_price_limit(commands: Commands) -> None:
    dear = commands.run("transfer", "0x" + "78" * 20, "5", "--max-gas-price", "0.5", home=0, fails=True).exception
    assert isinstance(dear, TransactionFailed)
    assert "exceeds the configured limit of 0.5 gwei" in str(dear)


async def test_abandoned_swarm_refunds_its_pool_and_stakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    timing = {"collect_timeout": 3, "merge_timeout": 2, "abandon_after": 9}

    def until_it_is_abandoned() -> None:
        other.run("fund", "1500", home=0)
        other.run("stake", "60", home=0)
        early = other.run("end", home=1, fails=True).exception
        assert isinstance(early, TransactionFailed)
        assert "will count as abandoned if no round is aggregated by 2" in str(early)
        assert "vote stop" in str(early)

    def afterwards() -> None:
        assert other.run("end", home=1).output.startswith("Stopped the abandoned swarm ")
        assert "has already stopped (reason: abandoned)" in other.run("end", home=1).output
        assert other.run("refund", home=0).output.startswith("Refunded 1500 ")
        assert other.run("withdraw", home=0).output.startswith("Returned the stake of 60 ")

    async with paid_swarm(tmp_path, 2, min_stake=50, unstake_delay=0, **timing) as swarm:
        monkeypatch.setattr(time, "time", swarm.wall)
        other = Commands(tmp_path, swarm.rpc.urls[0], swarm)
        other.manifest.write_text(render(swarm.manifest))
        await trio.to_thread.run_sync(until_it_is_abandoned)
        swarm.wall.now += 9
        await trio.to_thread.run_sync(afterwards)


def test_meter_totals_contributions_and_ignores_forged_receipts(commands: Commands) -> None:
    keys = commands.swarm.keys
    signed = sign_transfer_receipt(Receipt(1, keys[1].address, 123), keys[0], commands.swarm.domain)
    forged = sign_transfer_receipt(Receipt(1, keys[0].address, 9), keys[0], commands.swarm.domain)
    with Home.open(commands.folder / "0"):  # as if a peer were running
        store = TransferReceiptStore(commands.folder / "0" / DOWNLOAD_RECEIPTS_DB_FILE)
        store.add_all([signed, forged])
        found = json.loads(commands.run("meter", "--json", home=0).output)
        store.close()
    totals = {each["address"]: each for each in found["totals"]}
    served = {each["address"]: each["bytes_served"] for each in found["totals"]}
    assert served == {"0x" + keys[0].address.hex(): 0, "0x" + keys[1].address.hex(): 123}
    assert totals["0x" + keys[1].address.hex()]["samples"] == 2 * 11
    assert totals["0x" + keys[0].address.hex()]["attestations"] == 2
    text = commands.run("meter", home=1).output
    assert "2 aggregated (22 declared samples)" in text
    assert "0 bytes uploaded" in text
    table = list(csv.DictReader(io.StringIO(commands.run("meter", "--csv", "-", home=0).output)))
    assert sum(int(row["bytes_served"]) for row in table) == 123


def test_token_command_mints_only_a_positive_supply(commands: Commands) -> None:
    home = str(commands.folder / "2")
    arguments = ["token", "Other", "OTH", "5", "--rpc", commands.url, "--home", home]
    first, second = CliRunner().invoke(cli, arguments).output.splitlines()
    assert len(bytes.fromhex(first[2:])) == 20
    assert second.startswith("Minted 5 units of OTH to 0x")
    result = CliRunner().invoke(cli, ["token", "Other", "OTH", "0", "--rpc", commands.url, "--home", home])
    assert result.exit_code == 2
