"""What people stored with an earlier release opens whole: three members who were stopped in the middle of a round go on.

released/README.md says what the archives hold. Each is unpacked, and taken over as its users would.
"""

import contextlib
import json
import shutil
import tarfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from click.testing import CliRunner
from safetensors.numpy import save_file

from interop.support.chain_rewind import chain_before
from interop.support.organisations import Organisation
from swarmp2p.cli import cli
from swarmp2p.common.home import INVITATIONS_AND_BALLOTS_FOLDER, KEY_FILE, Home
from swarmp2p.common.identity import keccak256, load_key
from swarmp2p.control.admin.founding import join
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.embedded.process import chain_process
from swarmp2p.control.terms.ballot import Ballot
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest, parse_manifest, render, template_text
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.contract_events import Updated
from swarmp2p.core.errors import BallotRefused
from swarmp2p.dataplane.content.unixfs import cid

ARCHIVES = sorted((Path(__file__).parents[1] / "released").glob("*.tar.xz"))
assert ARCHIVES
KILLED = "c"
"""The member that could put nothing in order."""
MEMBERS = ("a", "b", KILLED)
MORE = 2
"""Rounds that each member merges with this release, at least."""
LIMIT = 120.0
"""Seconds after which what is waited for will not come."""


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name.partition(".")[0])
def disks(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A folder with what was on the disks."""
    with tarfile.open(request.param) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it since 3.11.4
        archive.extractall(tmp_path)
    return tmp_path


@pytest.fixture
def members(disks: Path) -> Iterator[list[Organisation]]:
    """The chain runs again, at another port. Each member's manifest says where, which is the member's to change."""
    with chain_process(disks / "chain") as url:
        found = [Organisation(disks / name, f"0x{_key(disks, name).address.hex()}") for name in MEMBERS]
        for member in found:
            member.take_manifest(member.manifest.read_text(encoding="utf-8"), [url])
        try:
            yield found
        finally:
            for member in found:
                member.stop()
                print(member.address, *member.errors, sep="\n")


def _key(disks: Path, name: str) -> Any:
    return load_key(disks / name / "home" / KEY_FILE)


def command(*arguments: str | Path) -> str:
    """Run a command; what it says. Its error passes."""
    result = CliRunner().invoke(cli, [str(argument) for argument in arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def by(member: Organisation) -> tuple[str | Path, ...]:
    """The arguments that say whose command it is."""
    return (member.manifest, "--home", member.home)


def until(condition: Callable[[], bool]) -> None:
    """Wait for it."""
    limit = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < limit
        time.sleep(0.05)


def test_members_go_on_from_the_middle_of_a_round(disks: Path, members: list[Organisation]) -> None:
    then = json.loads((disks / "a" / "status.json").read_text())
    assert as_then(json.loads(command("status", members[0].manifest, "--json")), then) == then
    ready = trio.run(submitted, members[0], then["round"])
    trio.run(forget_addresses, members)
    for member in members:
        with contextlib.chdir(member.folder):
            member.start("learner:Mean", 0.0)
    until(lambda: all(merges(member) >= MORE for member in members))
    stop(disks / "mail" / "stop.json", *members[:2])
    assert [member.wait(LIMIT) for member in members] == [0, 0, 0]

    rounds = check_history(members)
    assert len(rounds) >= then["merged_rounds"] + MORE
    first = next(each for each in rounds if each["round"] >= then["round"])
    for update in first["inputs"]:
        assert update["cid"] == ready.get(update["address"], update["cid"]), "what was ready is not made again"
    check_pay(members, rounds)


def as_then(now: Any, then: Any) -> Any:
    """Without the fields that the earlier release did not tell."""
    if isinstance(then, dict):
        return {key: as_then(now[key], value) for key, value in then.items()}
    if isinstance(then, list) and len(now) == len(then):
        return [as_then(*each) for each in zip(now, then, strict=True)]
    return now


async def submitted(member: Organisation, number: int) -> dict[str, str]:
    """The CIDs of the updates of a round, by their authors."""
    manifest = load_manifest(member.manifest)
    async with RpcClient(manifest.rpc, chain_id=manifest.chain_id) as rpc:
        records = await read_swarm_contract_events(rpc, manifest.contract, await rpc.block_number())
    updates = [record for record in records if isinstance(record, Updated) and record.round == number]
    return {f"0x{update.address.hex()}": str(cid(update.digest, manifest.config().update_size)) for update in updates}


async def forget_addresses(members: list[Organisation]) -> None:
    """Other programs may listen by now where the members did: nobody shall call there."""
    for member in members:
        manifest = load_manifest(member.manifest)
        async with RpcClient(manifest.rpc, chain_id=manifest.chain_id) as rpc:
            key = load_key(member.home / KEY_FILE)
            await SwarmContract(rpc, manifest.contract, key.secret).set_addresses([])


def merges(member: Organisation) -> int:
    """How many merged models its peer has taken over since the one that it began with."""
    member.must_live()
    return len([line for line in member.said if line["kind"] == "round"]) - 1


def stop(paper: Path, first: Organisation, second: Organisation) -> None:
    """By the vote that the first member had signed. Past its deadline it is thrown away, and a new one does it."""
    ballot = Ballot.load(paper)
    vote = ballot_or_invitation_id(ballot)
    if time.time() > ballot.vote.deadline:
        with pytest.raises(BallotRefused, match="voting deadline has passed"):
            command("vote", "send", *by(second), paper)
        until(lambda: not (first.home / INVITATIONS_AND_BALLOTS_FOLDER / f"{vote}.json").exists())
        vote = command("vote", "stop", *by(first)).partition(":")[0]
    assert command("vote", "list", *by(second), "--wait", str(LIMIT)).startswith(vote)
    command("vote", "sign", *by(second), vote)


def check_history(members: list[Organisation]) -> list[dict[str, Any]]:
    """All fits since the genesis, and for each slice there are as many homes that can merge it again as had to then."""
    needed = load_manifest(members[0].manifest).q
    audits = [json.loads(command("audit", *by(member), "--deep", "--json")) for member in members]
    for same in zip(*(audit["rounds"] for audit in audits), strict=True):
        again = [slice_ for each in same for slice_ in each["content"]["recomputed_slices"]]
        for slice_ in range(len(same[0]["slices"])):
            assert again.count(slice_) >= needed, f"round {same[0]['round']}"
    assert [vote["kind"] for vote in audits[0]["votes"]] == ["STOP"]
    rounds: list[dict[str, Any]] = audits[0]["rounds"]
    return rounds


def check_pay(members: list[Organisation], rounds: list[dict[str, Any]]) -> None:
    """Each is paid its part of every round, of this release and the earlier one, and gets its stake back."""
    rewards = load_manifest(members[0].manifest).rewards
    assert rewards is not None
    for member in members:
        before = balance(member)
        command("claim", *by(member))
        command("withdraw", *by(member))
        included = [[update["address"] for update in each["inputs"] if update["included"]] for each in rounds]
        earned = sum(rewards.per_round // len(each) for each in included if member.address in each)
        assert balance(member) - before == earned + rewards.min_stake


def balance(member: Organisation) -> int:
    """What it has of the swarm's token."""
    return int(json.loads(command("balance", *by(member), "--json"))["balance"])


def test_a_new_swarm_beside_the_old_one(disks: Path, members: list[Organisation]) -> None:
    """On the same chain, with the newest contracts, while the old members go on with theirs."""
    theirs = load_manifest(members[0].manifest).contracts
    (url,) = load_manifest(members[0].manifest).rpc
    trio.run(forget_addresses, members)
    newcomers = [Organisation.make(disks / name) for name in ("d", "e")]
    try:
        found_new(newcomers, url)
        for member in (*members, *newcomers):
            with contextlib.chdir(member.folder):
                member.start("learner:Mean", 0.0)
        assert [member.wait(LIMIT) for member in newcomers] == [0, 0]
        until(lambda: all(merges(member) >= 1 for member in members))
    finally:
        for member in newcomers:
            member.stop()
            print(member.address, *member.errors, sep="\n")
    versions = [load_manifest(member.manifest).contracts for member in (members[0], newcomers[0])]
    assert versions == [theirs, LATEST_CONTRACT_VERSION]
    for member in (members[0], newcomers[0]):
        assert json.loads(command("audit", member.manifest, "--json"))["finding"] is None


def found_new(members: list[Organisation], url: str) -> None:
    """A swarm of two that ends after two rounds; the first of them founds it."""
    first = members[0]
    draft = parse_manifest(template_text(first.account))
    timing = {"interval_seconds": 1.0, "collect_timeout": 60, "grace": 5, "merge_timeout": 60}
    draft = replace(draft, rpc=(url,), initial_members=2, max_rounds=2, sync_interval=1, **timing)
    (first.folder / "draft.toml").write_text(render(draft), encoding="utf-8")
    for member in members:
        shutil.copy(Path(__file__).parents[1] / "released" / "learner.py", member.folder)
    with contextlib.chdir(first.folder):
        save_file({"weights": np.zeros((64, 1100), np.float32), "steps": np.zeros(1, np.int64)}, "genesis.safetensors")
        command("found", "draft.toml", "--home", first.home)
    for member in members:
        member.take_manifest(first.manifest.read_text(encoding="utf-8"), [url])
        paper = member.folder / "invitation.json"
        command("invite", *by(first), member.address, "--max-weight", "10", "--out", paper)
        command("join", *by(member), "--invitation", paper)


def test_what_the_founders_agreed_on_founds_a_swarm(disks: Path, members: list[Organisation]) -> None:
    """The draft, the first model and the other founders' signatures are good for another contract."""
    first = members[0]
    (url,) = load_manifest(first.manifest).rpc
    papers = [word for name in MEMBERS[1:] for word in ("--agreement", disks / "mail" / f"{name}.agreement.json")]
    again = disks / "again.toml"
    command("found", first.folder / "draft.toml", "--home", first.home, "--rpc", url, *papers, "--out", again)
    assert "All 3 founders have signed these terms." in command("terms", first.manifest)
    assert "All 3 founders have signed these terms." in command("terms", again)
    assert load_manifest(again).cid == load_manifest(first.manifest).cid


async def test_an_invitation_that_was_not_used_yet(disks: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Chain and clock are put back to the time when nobody had joined."""
    manifest = load_manifest(disks / "a" / "swarm.toml")
    with trio.fail_after(LIMIT):
        async with chain_before(disks / "chain", lambda sent: sent.to == manifest.contract) as (url, then):
            monkeypatch.setattr(time, "time", lambda: float(then))
            for index, name in enumerate(MEMBERS):
                invitation = Invitation.load(disks / "mail" / f"{name}.invitation.json")
                assert await join(replace(manifest, rpc=(url,)), _key(disks, name), invitation) == index


async def test_a_transaction_that_did_not_arrive(disks: Path) -> None:
    """The chain is put back to before the last one that the killed member had written down: it is sent again."""
    manifest = load_manifest(disks / KILLED / "swarm.toml")
    with trio.fail_after(LIMIT), Home.open(disks / KILLED / "home", create=False) as home:
        pending = home.journal.pending()
        if not pending:
            pytest.skip("nothing was on its way when this member was killed")
        hash_ = keccak256(pending[-1].raw)
        async with (
            chain_before(disks / "chain", lambda sent: sent.hash == hash_) as (url, _),
            RpcClient([url], chain_id=manifest.chain_id) as rpc,
        ):
            assert await rpc.call("eth_getTransactionReceipt", "0x" + hash_.hex()) is None
            await SwarmContract(rpc, manifest.contract, home.key.secret, home.journal).resend_pending()
            assert (await rpc.call("eth_getTransactionReceipt", "0x" + hash_.hex()))["status"] == "0x1"
            assert home.journal.pending() == []
