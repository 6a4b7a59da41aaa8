"""The contract client against the real contract on a real (embedded) chain."""

from dataclasses import fields
from pathlib import Path

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.abi_codec import decode_contract_state, load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract, deploy_swarm_contract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import LATEST_CONTRACT_VERSION, Config
from swarmp2p.core.eip712 import Domain, domain_separator
from swarmp2p.core.errors import ChainUnreachable, ConfigError, TransactionFailed, WrongChain
from swarmp2p.core.messages import Invite, Vote
from swarmp2p.core.types import NO_DIGEST, Phase, Status, StopReason, ValidationReportFlag, VoteKind
from swarmp2p.testing.fake_control_plane import EMPTY_ROUND_RESULT
from tests.control.chain.fake_node import empty_state, node
from tests.control.chain.quiet_node import Quiet
from tests.control.chain.swarm_on_chain import FAR, Swarm, chain, config, swarm

REPORT = ValidationReportFlag.HAS_REPORT | ValidationReportFlag.IMPROVED


async def _enrolled(s: Swarm) -> list[SwarmContract]:
    contracts = [s.contract(member) for member in range(len(s.keys))]
    for member, contract in enumerate(contracts):
        await s.enrol(member, contract)
    return contracts


@pytest.mark.integration
@pytest.mark.parametrize("version", [1, 2])
async def test_two_rounds_and_an_abort_with_real_signatures(tmp_path: Path, version: int) -> None:
    async with swarm(tmp_path, 4, contracts=version) as s:
        contracts = await _enrolled(s)
        assert await contracts[0].config() == s.config
        assert await contracts[0].check(s.config.manifest) == s.config
        addresses = await contracts[0].addresses()
        assert addresses == {key.address: (f"/ip4/192.0.2.{i}/tcp/4001",) for i, key in enumerate(s.keys)}
        for round_ in (1, 2):
            for number, contract in enumerate(contracts):
                receipt = await contract.submit_update(
                    round_, bytes([round_, number]) * 16, 10 + number, -1_500_000, REPORT
                )
                assert receipt.gas_used > 21_000
            view = await contracts[0].state()
            assert (view.round, view.phase, view.k) == (round_, Phase.MERGING, 4)
            assert [member.digest for member in view.members] == [bytes([round_, i]) * 16 for i in range(4)]
            slices = [bytes([round_, 100 + j]) * 16 for j in range(4)]
            merged = bytes([round_, 200]) * 16
            # Signers in any order: the client sorts them.
            signatures = s.attest(view, merged, slices, [3, 0])
            await contracts[round_].finalize(round_, 0, merged, slices, signatures)
            result = await contracts[0].result(round_)
            assert (result.merged, result.included, result.parent_round) == (merged, 15, round_ - 1)
        view = await contracts[0].state()
        assert (view.round, view.head, view.head_round) == (3, bytes([2, 200]) * 16, 2)
        assert view.metric_sum == 0
        for contract in contracts:
            await contract.submit_update(3, b"\x07" * 32, 1, -2_000_000, REPORT)
        view = await contracts[0].state()
        assert view.metric_sum < 0
        await contracts[0].finalize(3, 0, NO_DIGEST, [], s.attest(view, NO_DIGEST, [], [1, 2]))
        assert await contracts[0].result(3) == EMPTY_ROUND_RESULT, "as the contract in memory says"
        assert (await contracts[0].state()).round == 4
        assert (await contracts[0].state()).head_round == 2


@pytest.mark.integration
async def test_domain_separator_matches_the_python_implementation(tmp_path: Path) -> None:
    async with swarm(tmp_path) as s:
        view = await s.contract(0).state()
        assert s.domain == domain_separator(Domain(s.chain_id, s.address, view.salt), keccak256)


@pytest.mark.integration
async def test_deadlines_follow_the_wall_clock(tmp_path: Path) -> None:
    async with swarm(tmp_path, 3, min_updates=2, max_missed=1) as s:
        contracts = await _enrolled(s)
        with pytest.raises(TransactionFailed) as caught:
            await contracts[0].advance()
        assert caught.value.error == "NothingDue"
        for contract in contracts[:2]:
            await contract.submit_update(1, b"\x07" * 32, 1, 0, ValidationReportFlag(0))
        s.wall.now += s.config.collect_timeout + 1
        await contracts[1].advance()
        s.wall.now += s.config.grace + 1
        await contracts[1].advance()
        view = await contracts[0].state()
        assert view.phase is Phase.MERGING
        assert view.block_timestamp == int(s.wall.now)


@pytest.mark.integration
async def test_abandoned_swarm_can_be_stopped_on_an_idle_chain(tmp_path: Path) -> None:
    """geth estimates gas at the latest block, which may predate the deadline."""
    async with swarm(tmp_path) as s:
        until = int(s.wall.now) + s.config.abandon_after
        async with RpcClient(s.rpc.urls, transport=Quiet("NotAbandoned", until)) as rpc:
            contract = SwarmContract(rpc, s.address, s.keys[0].secret)
            contract.now = s.wall
            with pytest.raises(TransactionFailed, match="NotAbandoned"):
                await contract.stop_abandoned()
            s.wall.now = until + 1.0
            await contract.stop_abandoned()
        assert (await s.contract(0).state()).stop_reason is StopReason.ABANDONED


@pytest.mark.integration
async def test_rejected_calls_send_no_transaction_and_name_the_contract_error(tmp_path: Path) -> None:
    async with swarm(tmp_path) as s:
        contracts = await _enrolled(s)
        before = int(await s.rpc.call("eth_getTransactionCount", "0x" + s.keys[0].address.hex(), "latest"), 16)
        with pytest.raises(TransactionFailed, match=r"WrongRound\(1\)") as caught:
            await contracts[0].submit_update(5, b"\x07" * 32, 1, 0, ValidationReportFlag(0))
        assert caught.value.error == "WrongRound"
        with pytest.raises(TransactionFailed, match="BadWeight"):
            await contracts[0].submit_update(1, b"\x07" * 32, 1001, 0, ValidationReportFlag(0))
        with pytest.raises(TransactionFailed, match="WrongPhase"):
            await contracts[0].finalize(1, 0, b"\x01" * 32, [], [])
        with pytest.raises(TransactionFailed, match="AlreadyActive"):
            await contracts[0].ready()
        after = int(await s.rpc.call("eth_getTransactionCount", "0x" + s.keys[0].address.hex(), "latest"), 16)
        assert after == before
        stranger = SwarmContract(s.rpc, s.address, Key.generate().secret)
        with pytest.raises(TransactionFailed, match=r"NotAMember|NotAuthorised"):
            await stranger.submit_update(1, b"\x07" * 32, 1, 0, ValidationReportFlag(0))
        with pytest.raises(ConfigError, match="257"):
            await contracts[0].set_addresses(["/" + "x" * 256])


@pytest.mark.integration
async def test_a_bad_configuration_is_refused_by_the_constructor(tmp_path: Path) -> None:
    async with swarm(tmp_path) as s:
        with pytest.raises(TransactionFailed, match="BadConfig"):
            await deploy_swarm_contract(s.rpc, s.keys[0].secret, config([s.keys[0].address], f=3))


@pytest.mark.integration
async def test_state_is_cached_until_it_changes(tmp_path: Path) -> None:
    async with swarm(tmp_path) as s:
        contract = s.contract(0)
        first = await contract.state()
        assert await contract.state() is first
        changed: list[View] = []

        async def wait() -> None:
            changed.append(await contract.wait_for_change(first, 30))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            # A block in which nothing of ours happens, then one with something.
            await s.rpc.call("swarm_faucet", "0x" + "12" * 20)
            await s.enrol(0, s.contract(0))
        assert len(changed[0].members) == 1
        assert changed[0].members[0].status is Status.ACTIVE
        assert (await contract.wait_for_change(changed[0], 0.05)).members == changed[0].members


@pytest.mark.integration
async def test_wrong_chain_contract_or_manifest_is_rejected(tmp_path: Path) -> None:
    async with swarm(tmp_path) as s:
        with pytest.raises(WrongChain, match="No contract exists"):
            await SwarmContract(s.rpc, b"\x11" * 20, s.keys[0].secret).check()
        with pytest.raises(WrongChain, match="No contract exists at 0x11"):
            await SwarmContract(s.rpc, b"\x11" * 20, s.keys[0].secret).state()
        with pytest.raises(WrongChain, match="a different swarm manifest"):
            await s.contract(0).check(b"\x99" * 32)
        # The identity precompile answers whatever it is asked.
        with pytest.raises(WrongChain):
            await SwarmContract(s.rpc, bytes(19) + b"\x04", s.keys[0].secret).state()
        async with RpcClient(s.rpc.urls, chain_id=1) as other:
            with pytest.raises(WrongChain, match="31415"):
                await SwarmContract(other, s.address, s.keys[0].secret).state()


@pytest.mark.integration
async def test_concurrent_transactions_get_distinct_nonces(tmp_path: Path) -> None:
    async with swarm(tmp_path) as s:
        contracts = await _enrolled(s)
        async with trio.open_nursery() as nursery:
            for number in range(12):
                nursery.start_soon(contracts[0].set_addresses, [f"/ip4/192.0.2.{number}/tcp/1"])
        count = int(await s.rpc.call("eth_getTransactionCount", "0x" + s.keys[0].address.hex(), "latest"), 16)
        assert count == 14  # deployed, enrolled, twelve more


@pytest.mark.integration
async def test_unreachable_error_lists_all_nodes(tmp_path: Path) -> None:
    async with chain(tmp_path) as endpoint:
        url = endpoint.url
    async with RpcClient([url, "http://127.0.0.1:9"]) as rpc:
        with pytest.raises(ChainUnreachable, match=url) as caught:
            await SwarmContract(rpc, b"\x11" * 20, Key.generate().secret).state()
        assert "127.0.0.1:9" in str(caught.value)
        assert "swarm.toml" in caught.value.hint


def test_abi_structs_match_the_python_dataclasses() -> None:
    state = next(
        entry
        for entry in load_compiled_contract("Swarm", LATEST_CONTRACT_VERSION).entries
        if entry.get("name") == "state"
    )
    components = state["outputs"][0]["components"]
    assert len(components) == len(fields(View))
    members = next(entry for entry in components if entry["name"] == "members")
    assert len(members["components"]) == len(fields(Member))
    names = {name for name, _ in load_compiled_contract("Swarm", LATEST_CONTRACT_VERSION).functions["config"].fields}
    assert names == {field.name for field in fields(Config)} - {"contracts"}


@given(st.binary(max_size=4000))
def test_random_bytes_do_not_decode_as_state(data: bytes) -> None:
    with pytest.raises(WrongChain):
        decode_contract_state(data)


def test_a_member_count_beyond_the_bytes_is_refused() -> None:
    assert decode_contract_state(empty_state()).members == ()
    for count in (1, 257, 2**255):
        with pytest.raises(WrongChain):
            decode_contract_state(empty_state(count))


async def test_intents_of_votes_and_invitations_name_their_content(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction of one ballot that is stuck must not be sent for another ballot of the same number."""
    intents: list[str] = []

    async def send(intent: str, *_: object, **__: object) -> None:
        intents.append(intent)

    async with RpcClient(["http://a"], transport=node(lambda *_: "0x00")) as rpc:
        contract = SwarmContract(rpc, b"\x01" * 20, Key.from_seed("intents").secret)
        monkeypatch.setattr(contract._sender, "send", send)
        one, other = Vote(VoteKind.STOP, bytes(20), 0, 3, 9), Vote(VoteKind.EXPEL, b"\x02" * 20, 0, 3, 9)
        for vote in (one, other, one):
            await contract.execute(vote, [bytes(65)])
        for stake in (0, 1, 0):
            await contract.enrol(Invite(b"\x02" * 20, 5, 1, 9, stake, bytes(32), 9), [bytes(65)], [])
    assert all(intent.startswith("vote:3:") for intent in intents[:3])
    assert all(intent.startswith("enrol:5:") for intent in intents[3:])
    assert [len(set(each)) for each in (intents[:3], intents[3:])] == [2, 2]
    assert (intents[0], intents[3]) == (intents[2], intents[5])


@pytest.mark.integration
@pytest.mark.enforces("aggregation weight is capped")
async def test_a_founder_cannot_raise_another_members_weight_cap(tmp_path: Path) -> None:
    async with swarm(tmp_path, 3) as s:
        founder, member, _ = await _enrolled(s)
        invite = new_invitation_payload(await founder.member(s.keys[1].address), s.config.purpose, 5000, FAR, FAR)
        signatures = [*Invitation(s.chain_id, s.address, invite).signed(s.keys[0], s.domain).signatures]
        with pytest.raises(TransactionFailed):
            await founder.enrol(invite, signatures, [])
        with pytest.raises(TransactionFailed) as caught:
            await member.submit_update(1, b"\x07" * 32, 1001, 0, ValidationReportFlag(0))
        assert caught.value.error == "BadWeight"
        await member.enrol(invite, signatures, [])
        await member.submit_update(1, b"\x07" * 32, 1001, 0, ValidationReportFlag(0))


@pytest.mark.integration
@pytest.mark.enforces("Every aggregated model is computed correctly")
async def test_one_member_cannot_finalize_a_model_that_no_other_member_computed(tmp_path: Path) -> None:
    async with swarm(tmp_path, 2) as s:
        liar, honest = await _enrolled(s)
        for contract in (liar, honest):
            await contract.submit_update(1, b"\x07" * 32, 1, 0, ValidationReportFlag(0))
        view, right, wrong = await liar.state(), b"r" * 32, b"w" * 32
        slices = [b"s" * 32] * view.k
        own = s.attest(view, wrong, slices, [0])
        for signatures in (own, own * 2, own + s.attest(view, right, slices, [1])):
            with pytest.raises(TransactionFailed):
                await liar.finalize(1, 0, wrong, slices, signatures)
        await honest.finalize(1, 0, right, slices, s.attest(view, right, slices, [0, 1]))
        assert (await honest.state()).head == right
