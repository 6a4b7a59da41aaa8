"""CLI commands of owners with a separate node key, who sign with a key file, an external signer or a wallet."""

import json
import re
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner, Result
from eth_account.messages import _hash_eip191_message, encode_typed_data

from swarmp2p.cli import cli
from swarmp2p.common.identity import Key
from swarmp2p.control.admin.wallet_export import safe_wallet_batch_checksum
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.core.types import Address
from tests.control.chain import signer
from tests.control.chain.multisig import Multisig, deploy_multisig
from tests.control.chain.paid_swarm import found_paid
from tests.control.chain.swarm_on_chain import Wall

pytestmark = pytest.mark.integration

SIGNER = f"{sys.executable} {Path(signer.__file__)}"
STAKE = 50


@dataclass
class Users:
    """Runs CLI commands on a swarm that requires a stake. The founder, in home "0", holds the tokens."""

    folder: Path
    url: str

    @property
    def manifest(self) -> Path:
        return self.folder / "swarm.toml"

    def run(self, command: str, *options: str, fails: bool = False) -> Result:
        first, *rest = command.split()
        result = CliRunner().invoke(cli, [first, *rest, str(self.manifest), *options])
        assert (result.exit_code != 0) == fails, (result.output, result.exception)
        return result

    def node(self, name: str, owner: Address) -> Path:
        """Create a node key and return the file with its consent to sign for `owner`."""
        home, target = str(self.folder / name), self.folder / f"{name}.json"
        CliRunner().invoke(cli, ["key", "new", "--home", home])
        self.run("key consent", to_hex(owner), "--home", home, "--out", str(target))
        return target

    def invite(self, who: Address) -> str:
        """Give the account tokens for its stake, and return the path of its invitation."""
        target = str(self.folder / f"{who.hex()}.json")
        self.run("transfer", to_hex(who), str(STAKE), "--again", "--home", str(self.folder / "0"))
        self.run("invite", to_hex(who), "--max-weight", "9", "--home", str(self.folder / "0"), "--out", target)
        return target

    def members(self) -> dict[str, str]:
        """Node keys by owner."""
        found = json.loads(self.run("status", "--json").output)["members"]
        return {each["owner"]: each["address"] for each in found if each["status"] == "active"}

    def do(self, what: Callable[[RpcClient], Awaitable[Any]]) -> Any:
        async def now() -> Any:
            async with RpcClient([self.url]) as rpc:
                return await what(rpc)

        return trio.run(now)


@pytest.fixture
def users(tmp_path: Path, chain_url: str) -> Users:
    made = Users(tmp_path, chain_url)

    async def found(rpc: RpcClient) -> None:
        swarm = await found_paid(rpc, tmp_path, 2, Wall(), min_stake=STAKE, f=0)
        (tmp_path / "swarm.toml").write_text(render(swarm.manifest))

    made.do(found)
    return made


def address_in(home: Path) -> str:
    return CliRunner().invoke(cli, ["key", "show", "--address", "--home", str(home)]).output.strip()


def test_owner_registers_and_rotates_a_node_key(users: Users) -> None:
    owner_home = str(users.folder / "1")
    owner = from_hex(address_in(users.folder / "1"))
    consent = users.node("node", owner)
    first, second = (lambda: address_in(users.folder / "node")), (lambda: address_in(users.folder / "other"))
    assert (
        f"{first()} is now the node key of {to_hex(owner)}"
        in users.run("key name", str(consent), "--home", owner_home).output
    )
    invitation = users.invite(owner)
    for_node = users.run("join", "--invitation", invitation, "--home", str(users.folder / "node"), fails=True)
    assert f"it is only a node's signing key. The key belongs to the account {to_hex(owner)}" in str(for_node.exception)
    users.run("join", "--invitation", invitation, "--home", owner_home)
    assert users.members() == {to_hex(owner): first()}
    assert f"  owner {to_hex(owner)}" in users.run("status").output

    other = users.node("other", owner)
    output = users.run("key name", str(other), "--home", owner_home).output
    assert f"The previous node key {first()} has been revoked." in output
    assert users.members() == {to_hex(owner): second()}
    taken = users.run("key name", str(consent), "--home", owner_home, fails=True)
    assert "a key can be registered only once. Create a new key" in str(taken.exception)
    strange = users.run("key name", str(other), "--home", str(users.folder / "0"), fails=True)
    assert f"lets the node key {second()} sign for the account {to_hex(owner)}" in str(strange.exception)

    votes = users.run("vote stop", "--home", str(users.folder / "other"), fails=True)
    assert f"on behalf of the account {to_hex(owner)}, and cannot sign invitations or votes" in str(votes.exception)
    assert "1 signature needed" in users.run("vote stop", "--home", owner_home).output
    users.run("leave", "--home", owner_home)
    assert users.members() == {}


def test_external_signer_joins_and_votes_for_an_owner(users: Users) -> None:
    owner = Key.from_seed("in hardware").address
    program = ("--signer", f"{SIGNER} 'in hardware'", "--home", str(users.folder / "node"))
    invitation = users.invite(owner)
    alone = users.run("join", "--invitation", invitation, *program, fails=True)
    assert "has not registered a node key" in str(alone.exception)
    users.run("key name", str(users.node("node", owner)), *program)
    users.run("join", "--invitation", invitation, *program)
    assert users.members() == {to_hex(owner): address_in(users.folder / "node")}
    id_ = users.run("vote stop", *program).output.partition(":")[0]
    assert f"signed by {to_hex(owner)}, 1 signature needed" in users.run("vote list", "--home", program[-1]).output
    users.run("vote send", id_, "--home", program[-1])
    assert json.loads(users.run("status", "--json").output)["stop_reason"] == "vote"


def test_multisig_owner_stakes_joins_and_votes_with_printed_transactions(users: Users) -> None:
    holders = [Key.from_seed(f"holder {number}") for number in range(3)]

    async def deployed(rpc: RpcClient) -> Address:
        await fund(rpc, holders[0].address)
        return (await deploy_multisig(rpc, holders, 2)).address

    wallet = users.do(deployed)
    owner = ("--owner", to_hex(wallet), "--home", str(users.folder / "node"))

    def send_with_wallet(command: str, *options: str) -> str:
        """Send the printed transactions from the wallet, and return the command's stderr."""
        result = users.run(command, *options, *owner)
        batch = json.loads(result.stdout)
        assert (batch["meta"]["checksum"], batch["chainId"]) == (
            safe_wallet_batch_checksum(batch),
            str(load_manifest(users.manifest).chain_id),
        )

        async def send(rpc: RpcClient) -> None:
            for each in batch["transactions"]:
                assert each["value"] == "0"
                await Multisig(rpc, wallet, holders, 2).send(from_hex(each["to"]), from_hex(each["data"]))

        users.do(send)
        return result.stderr

    send_with_wallet("key name", str(users.node("node", wallet)))
    said = send_with_wallet("join", "--invitation", users.invite(wallet))
    assert re.findall(r"^  (\w+)\(", said, re.MULTILINE) == ["approve", "stake", "enrol"]
    assert users.members() == {to_hex(wallet): address_in(users.folder / "node")}
    assert f"stake({STAKE})" in said

    drafted = str(users.folder / "new.json")
    invited = users.run("invite", "0x" + "07" * 20, "--max-weight", "1", "--out", drafted, *owner)
    shown = encode_typed_data(full_message=json.loads(invited.stdout))
    signature = Multisig(RpcClient([users.url]), wallet, holders, 2).sign(_hash_eip191_message(shown))
    users.run("invite", "--sign", drafted, "--signature", signature.hex(), *owner)
    assert json.loads(Path(drafted).read_text())["signatures"] == [to_hex(wallet + signature)]

    proposed = users.run("vote stop", *owner)
    (id_,) = re.findall(r"^(vote-\w+): stop the swarm; not signed yet", proposed.stderr, re.MULTILINE)
    shown = encode_typed_data(full_message=json.loads(proposed.stdout))
    signature = Multisig(RpcClient([users.url]), wallet, holders, 2).sign(_hash_eip191_message(shown))
    one = users.run("vote sign", id_, "--signature", signature[:65].hex(), *owner, fails=True)
    assert "is not a valid signature by 0x" in str(one.exception)
    users.run("vote sign", id_, "--signature", signature.hex(), *owner)
    users.run("vote send", id_, "--home", owner[-1])
    assert json.loads(users.run("status", "--json").output)["stop_reason"] == "vote"
    assert "Your stake of 50 (0.00000000000000005 SWM) is locked until" in users.run("withdraw", *owner).output
    report = json.loads(users.run("audit", "--json").output)
    assert (report["unseen"], report["votes"][0]["signers"]) == ([], [to_hex(wallet)])


def test_owner_command_errors_include_a_hint(users: Users) -> None:
    owner, node = from_hex(address_in(users.folder / "1")), str(users.folder / "node")
    consent = users.node("node", owner)
    key = from_hex(address_in(Path(node)))
    users.run("key name", str(consent), "--home", str(users.folder / "1"))
    of_node = str(users.node("other", key))
    for command, options, message in (
        ("key consent", (to_hex(key), "--home", node), "is the address of your own key in"),
        (
            "key name",
            (str(users.folder / "none"), "--home", node),
            f"Cannot read {users.folder / 'none'}: No such file or directory. Check the file path",
        ),
        (
            "key name",
            (of_node, "--home", node),
            "only the member account that owns it can register a new node key. Run this command",
        ),
        (
            "leave",
            ("--home", node),
            "A node's signing key cannot perform this action. Use the key of the owner account instead.",
        ),
        (
            "stake",
            ("5", "--home", node),
            f"The funds belong to the account that owns this key, {to_hex(owner)}. Use the home directory",
        ),
        ("claim", ("--home", node), "The funds belong to the account that owns this key"),
        ("withdraw", ("--home", node), "The funds belong to the account that owns this key"),
        (
            "stake",
            ("5", "--home", str(users.folder / "nowhere")),
            f"The key file {users.folder / 'nowhere' / 'key'} does not exist",
        ),
    ):
        assert message in str(users.run(command, *options, fails=True).exception), command
    for command, options, message in (
        ("leave", ("--owner", "0x12"), "is not a valid Ethereum address. An address is 0x followed by 40"),
        ("vote sign", ("x", "--signature", "hello"), "is not a valid signature. Pass 0x"),
    ):
        assert message in users.run(command, *options, fails=True).output.replace("\n", " "), command
