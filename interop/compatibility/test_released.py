"""Three members that an earlier release left in the middle of a round resume with this release.

released/README.md describes the archives.
"""

import contextlib
import json
import shutil
import tarfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from click.testing import CliRunner
from safetensors.numpy import save_file

from interop.support.chain_rewind import chain_before
from interop.support.cli_runner import LIMIT, wait_until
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
from swarmp2p.core.errors import AgreementMissing, BallotRefused
from swarmp2p.dataplane.content.unixfs import cid
from tests.long_runs import long_cases

ARCHIVES = sorted((Path(__file__).parents[1] / "released").glob("*.tar.xz"))
assert ARCHIVES
OLDEST = [path for path in ARCHIVES if path.name.startswith("51cb7b2")]
KILLED = "c"
"""The member that was killed without a clean shutdown."""
MEMBERS = ("a", "b", KILLED)
MORE = 2
"""The minimum number of rounds that each member merges with this release."""


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name.partition(".")[0])
def disks(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The directory with the unpacked archive."""
    with tarfile.open(request.param) as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.fixture
def members(disks: Path) -> Iterator[list[Organisation]]:
    """The archived members, with manifests that point to the restarted chain's new port."""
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
    """Run a command in process and return its output. Exceptions propagate."""
    result = CliRunner().invoke(cli, [str(argument) for argument in arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def member_args(member: Organisation) -> tuple[str | Path, ...]:
    return (member.manifest, "--home", member.home)


def test_members_resume_in_the_middle_of_a_round(disks: Path, members: list[Organisation]) -> None:
    then = json.loads((disks / "a" / "status.json").read_text())
    assert without_new_fields(json.loads(command("status", members[0].manifest, "--json")), then) == then
    ready = trio.run(submitted, members[0], then["round"])
    trio.run(forget_addresses, members)
    for member in members:
        with contextlib.chdir(member.folder):
            member.start("learner:Mean", 0.0)
    wait_until(lambda: all(merges(member) >= MORE for member in members))
    stop(disks / "mail" / "stop.json", *members[:2])
    assert [member.wait() for member in members] == [0, 0, 0]

    rounds = check_history(members)
    assert len(rounds) >= then["merged_rounds"] + MORE
    first = next(each for each in rounds if each["round"] >= then["round"])
    for update in first["inputs"]:
        assert update["cid"] == ready.get(update["address"], update["cid"]), "what was ready is not made again"
    check_pay(members, rounds)
    check_founding_again(disks, members)


def without_new_fields(now: Any, then: Any) -> Any:
    """Return `now` without the fields that the earlier release did not report."""
    if isinstance(then, dict):
        return {key: without_new_fields(now[key], value) for key, value in then.items()}
    if isinstance(then, list) and len(now) == len(then):
        return [without_new_fields(*each) for each in zip(now, then, strict=True)]
    return now


async def submitted(member: Organisation, number: int) -> dict[str, str]:
    """Return the CIDs of a round's updates by member address."""
    manifest = load_manifest(member.manifest)
    async with RpcClient(manifest.rpc, chain_id=manifest.chain_id) as rpc:
        records = await read_swarm_contract_events(rpc, manifest.contract, await rpc.block_number())
    updates = [record for record in records if isinstance(record, Updated) and record.round == number]
    return {f"0x{update.address.hex()}": str(cid(update.digest, manifest.config().update_size)) for update in updates}


async def forget_addresses(members: list[Organisation]) -> None:
    """Clear the members' published addresses, because other programs may use those ports by now."""
    for member in members:
        manifest = load_manifest(member.manifest)
        async with RpcClient(manifest.rpc, chain_id=manifest.chain_id) as rpc:
            key = load_key(member.home / KEY_FILE)
            await SwarmContract(rpc, manifest.contract, key.secret).set_addresses([])


def merges(member: Organisation) -> int:
    """Return how many merged models the peer has applied, not counting the one that it started from."""
    member.must_live()
    return len([line for line in member.said if line["kind"] == "round"]) - 1


def stop(paper: Path, first: Organisation, second: Organisation) -> None:
    """Stop the swarm with the archived ballot, or with a new one if that has expired."""
    ballot = Ballot.load(paper)
    vote = ballot_or_invitation_id(ballot)
    if time.time() > ballot.vote.deadline:
        with pytest.raises(BallotRefused, match="voting deadline has passed"):
            command("vote", "send", *member_args(second), paper)
        wait_until(lambda: not (first.home / INVITATIONS_AND_BALLOTS_FOLDER / f"{vote}.json").exists())
        vote = command("vote", "stop", *member_args(first)).partition(":")[0]
    assert command("vote", "list", *member_args(second), "--wait", str(LIMIT)).startswith(vote)
    command("vote", "sign", *member_args(second), vote)


def check_history(members: list[Organisation]) -> list[dict[str, Any]]:
    """Check that the deep audit passes, and that a quorum of members can recompute each slice."""
    needed = load_manifest(members[0].manifest).q
    audits = [json.loads(command("audit", *member_args(member), "--deep", "--json")) for member in members]
    for same in zip(*(audit["rounds"] for audit in audits), strict=True):
        again = [slice_ for each in same for slice_ in each["content"]["recomputed_slices"]]
        for slice_ in range(len(same[0]["slices"])):
            assert again.count(slice_) >= needed, f"round {same[0]['round']}"
    assert [vote["kind"] for vote in audits[0]["votes"]] == ["STOP"]
    rounds: list[dict[str, Any]] = audits[0]["rounds"]
    return rounds


def check_pay(members: list[Organisation], rounds: list[dict[str, Any]]) -> None:
    """Check that each member receives its stake and its rewards for the rounds of both releases."""
    rewards = load_manifest(members[0].manifest).rewards
    assert rewards is not None
    for member in members:
        before = balance(member)
        command("claim", *member_args(member))
        command("withdraw", *member_args(member))
        included = [[update["address"] for update in each["inputs"] if update["included"]] for each in rounds]
        earned = sum(rewards.per_round // len(each) for each in included if member.address in each)
        assert balance(member) - before == earned + rewards.min_stake


def balance(member: Organisation) -> int:
    return int(json.loads(command("balance", *member_args(member), "--json"))["balance"])


@pytest.mark.parametrize(
    "disks",
    [*OLDEST, *long_cases(path for path in ARCHIVES if path not in OLDEST)],
    ids=lambda path: path.name.partition(".")[0],
    indirect=True,
)
def test_new_swarm_with_latest_contracts_shares_a_chain_with_the_old_swarm(
    disks: Path, members: list[Organisation]
) -> None:
    theirs = load_manifest(members[0].manifest).contracts
    (url,) = load_manifest(members[0].manifest).rpc
    trio.run(forget_addresses, members)
    newcomers = [Organisation.make(disks / name) for name in ("d", "e")]
    try:
        found_new(newcomers, url)
        for member in (*members, *newcomers):
            with contextlib.chdir(member.folder):
                member.start("learner:Mean", 0.0)
        assert [member.wait() for member in newcomers] == [0, 0]
        wait_until(lambda: all(merges(member) >= 1 for member in members))
    finally:
        for member in newcomers:
            member.stop()
            print(member.address, *member.errors, sep="\n")
    versions = [load_manifest(member.manifest).contracts for member in (members[0], newcomers[0])]
    assert versions == [theirs, LATEST_CONTRACT_VERSION]
    for member in (members[0], newcomers[0]):
        assert json.loads(command("audit", member.manifest, "--json"))["finding"] is None


def found_new(members: list[Organisation], url: str) -> None:
    """Have the first member found a two-member swarm that stops after two rounds."""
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
        command("invite", *member_args(first), member.address, "--max-weight", "10", "--out", paper)
        command("join", *member_args(member), "--invitation", paper)


def check_founding_again(disks: Path, members: list[Organisation]) -> None:
    """Check that the archived draft founds a new swarm, once the founders have signed today's version of its terms."""
    first, *others = members
    (url,) = load_manifest(first.manifest).rpc
    draft, again = first.folder / "draft.toml", disks / "again.toml"

    def found(agreements: list[Path]) -> None:
        options = [word for path in agreements for word in ("--agreement", path)]
        command("found", draft, "--home", first.home, "--rpc", url, *options, "--out", again)

    with pytest.raises(AgreementMissing, match="Have all founders sign the same version"):
        found([disks / "mail" / f"{name}.agreement.json" for name in MEMBERS[1:]])
    renewed = [member.folder / "renewed.json" for member in others]
    for member, path in zip(others, renewed, strict=True):
        command("agree", draft, "--home", member.home, "--out", path, "--yes")
    found(renewed)
    assert "All 3 founders have signed these terms." in command("terms", first.manifest)
    assert "All 3 founders have signed these terms." in command("terms", again)


async def test_archived_invitations_are_still_accepted(disks: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The chain and the clock are rewound to before any member joined."""
    manifest = load_manifest(disks / "a" / "swarm.toml")
    async with chain_before(disks / "chain", lambda sent: sent.to == manifest.contract) as (url, then):
        monkeypatch.setattr(time, "time", lambda: float(then))
        for index, name in enumerate(MEMBERS):
            invitation = Invitation.load(disks / "mail" / f"{name}.invitation.json")
            assert await join(replace(manifest, rpc=(url,)), _key(disks, name), invitation) == index


async def test_pending_transaction_in_an_archived_journal_is_resent(disks: Path) -> None:
    """The chain is rewound to before the last transaction in the killed member's journal."""
    manifest = load_manifest(disks / KILLED / "swarm.toml")
    with Home.open(disks / KILLED / "home", create=False) as home:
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
