"""Six organisations found a swarm on four validators, earn rewards and expel a member.

Each uses only the CLI, with its own home, manifest and process.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from safetensors.numpy import save_file

from interop.support.mean_learner import genesis
from interop.support.organisations import Organisation, swarmp2p
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import TreasuryContractClient, deploy_token
from swarmp2p.control.devchain.validators import ValidatorNetwork, run_validators
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import Enrolled, Expelled
from swarmp2p.core.types import Phase, iter_bits
from swarmp2p.dataplane.content.unixfs import cid

pytestmark = [pytest.mark.long, pytest.mark.needs("validator")]

MEMBERS, FOUNDERS, ROUNDS = 6, 3, 10
SUPPLY, POOL, PER_ROUND, STAKE = 1_000_000, 20_000, 1_001, 50
"""The reward per round is not divisible by the number of members, so it leaves a remainder."""
EXPULSION_ROUND = 7
VICTIM = 4
"""The index of the expelled member."""
ROUND_CALLS = ("submitUpdate", "advance", "finalize", "ready")

DRAFT = """
name = "six organisations"
purpose = "To show that organisations can run a swarm by themselves."
[chain]
rpc = {rpc}
[model]
file = "genesis.safetensors"
[members]
founders = {founders}
invite_signatures = 2
initial = {members}
[rounds]
sync_interval = 2
max_rounds = {rounds}
[timing]
interval = 1
collect_timeout = 60
grace = 4
merge_timeout = 60
[rewards]
token = "{token}"
policy = "equal"
per_round = {per_round}
attester_share = 0.1
min_stake = {stake}
unstake_delay = 0
[local]
leader_timeout = 6.0
fetch_timeout = 3.0
slack = 1.0
stagger = 4.0
linger = 20.0
"""


@dataclass
class Scenario:
    """The chain, the organisations, and contract clients for inspecting the swarm."""

    net: ValidatorNetwork
    folder: Path
    organisations: list[Organisation]
    rpc: RpcClient
    contract: SwarmContract
    treasury: TreasuryContractClient
    purse: Key

    async def state(self, condition: Callable[[View], bool]) -> View:
        """Wait for a state of the contract."""
        view = await self.contract.state()
        while not condition(view):
            for number, organisation in enumerate(self.organisations):
                if number != VICTIM and view.phase is not Phase.STOPPED:
                    organisation.must_live()
            view = await self.contract.wait_for_change(view, 5.0)
        return view


async def command(*arguments: str | Path) -> str:
    """Run a command without blocking the event loop."""
    return await trio.to_thread.run_sync(lambda: swarmp2p(*arguments))


async def all_of(*actions: Callable[[], Any]) -> None:
    async with trio.open_nursery() as nursery:
        for action in actions:
            nursery.start_soon(action)


@asynccontextmanager
async def network(folder: Path) -> AsyncIterator[ValidatorNetwork]:
    async with trio.open_nursery() as nursery:
        yield await nursery.start(run_validators, folder)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def founded(folder: Path) -> AsyncIterator[Scenario]:
    """Found the swarm, fund its reward pool, and give each organisation the tokens for its stake."""
    made = [await trio.to_thread.run_sync(Organisation.make, folder / f"org{number}") for number in range(MEMBERS)]
    first = made[0]
    save_file(genesis(), folder / "genesis.safetensors")
    async with network(folder / "chain") as net, RpcClient(net.urls, chain_id=net.chain_id) as rpc:
        accounts = [organisation.account for organisation in made]
        purse = Key.generate()
        token = await deploy_token(rpc, purse.secret, "Play money", "PLAY", SUPPLY, purse.address)
        draft = folder / "draft.toml"
        names = [organisation.address for organisation in made[:FOUNDERS]]
        draft.write_text(
            DRAFT.format(
                rpc=quoted(net.urls), founders=quoted(names), members=MEMBERS, rounds=ROUNDS, token="0x" + token.hex(),
                per_round=PER_ROUND, stake=STAKE,
            )
        )  # fmt: skip
        agreements = [folder / f"agreement{number}.json" for number in (1, 2)]
        for file, organisation in zip(agreements, made[1:FOUNDERS], strict=True):
            await command("agree", draft, "--home", organisation.home, "--out", file, "--yes")
        swarm = folder / "swarm.toml"
        options = [part for file in agreements for part in ("--agreement", file)]
        await command("found", draft, "--home", first.home, "--out", swarm, *options)
        manifest = load_manifest(swarm)
        assert manifest.rewards is not None
        for number, organisation in enumerate(made):
            own = net.urls[number % len(net.urls)]
            urls = [own, *(url for url in net.urls if url != own)]
            organisation.take_manifest(swarm.read_text(), urls)
        treasury = TreasuryContractClient(rpc, manifest.rewards.treasury, purse.secret)
        money = await treasury.token()
        shares = {account: STAKE + (POOL if account == accounts[0] else 0) for account in accounts}
        await all_of(*(partial(money.transfer, account, share) for account, share in shares.items()))
        contract = SwarmContract(rpc, manifest.contract, Key.generate().secret)
        await command("fund", first.manifest, str(POOL), "--home", first.home)
        yield Scenario(net, folder, made, rpc, contract, treasury, purse)
        for organisation in made:
            await trio.to_thread.run_sync(organisation.stop)


async def enrol(scenario: Scenario, number: int) -> None:
    """Two founders sign, the invitee joins and puts in its stake."""
    organisation, (one, two) = scenario.organisations[number], scenario.organisations[:2]
    file = scenario.folder / f"invitation{number}.json"
    await command("invite", one.manifest, organisation.address, "--home", one.home, "--max-weight", "10", "--out", file)
    await command("invite", two.manifest, "--home", two.home, "--sign", file)
    await command("join", organisation.manifest, "--home", organisation.home, "--invitation", file)


async def expel(scenario: Scenario) -> None:
    """Propose and sign the expulsion. The running peers distribute the ballot and execute it."""
    victim = scenario.organisations[VICTIM]
    first, *others = scenario.organisations[:4]
    said = await command("vote", "expel", first.manifest, victim.address, "--home", first.home, "--slash")
    id_ = said.partition(":")[0]
    for organisation in others:
        while not (organisation.home / "papers" / f"{id_}.json").exists():
            await trio.sleep(0.2)
        await command("vote", "sign", organisation.manifest, id_, "--home", organisation.home)


def quoted(names: list[str]) -> str:
    return "[" + ", ".join(f'"{name}"' for name in names) + "]"


async def test_swarm_finishes_and_pays_exactly_despite_an_expulsion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expelled = tmp_path / "expelled"
    monkeypatch.setenv("WAIT_IN", str(ROUNDS))
    monkeypatch.setenv("WAIT_FOR", str(expelled))
    async with founded(tmp_path) as scenario:
        await all_of(*(partial(enrol, scenario, number) for number in range(MEMBERS)))
        victim = scenario.organisations[VICTIM].account
        for number, organisation in enumerate(scenario.organisations):
            organisation.start("interop.support.mean_learner:MeanLearner", float(number))
        await scenario.state(lambda view: view.round >= EXPULSION_ROUND)
        await expel(scenario)
        await scenario.state(lambda view: victim not in {each.address for each in view.members if each.status.enrolled})
        expelled.touch()
        view = await scenario.state(lambda view: view.phase is Phase.STOPPED)
        assert view.merged_rounds == ROUNDS
        await check_exits(scenario, view)
        await check_transaction_counts(scenario)
        await check_payouts(scenario)


async def check_exits(scenario: Scenario, view: View) -> None:
    """Check that the expelled member exits with an explanation, and all others with the contract's head model."""
    head = str(cid(view.head, model_size(scenario)))
    for number, organisation in enumerate(scenario.organisations):
        code = await trio.to_thread.run_sync(organisation.wait)
        if number == VICTIM:
            assert code == 1
            assert "no longer a member" in "".join(organisation.errors)
            continue
        assert code == 0, "".join(organisation.errors)
        stopped = organisation.last("stopped")
        assert stopped is not None
        assert (stopped["head"], stopped["reason"]) == (head, "max_rounds")


def model_size(scenario: Scenario) -> int:
    return load_manifest(scenario.organisations[0].manifest).size


async def check_transaction_counts(scenario: Scenario) -> None:
    """Check that each round takes at most N + 2 transactions, including reverted ones."""
    names = {load_compiled_contract().functions[name].selector: name for name in ROUND_CALLS}
    last = await scenario.rpc.block_number()
    blocks = await scenario.rpc.batch([("eth_getBlockByNumber", [hex(n), True]) for n in range(last + 1)])
    ends = [(await scenario.contract.result(number)).block_number for number in range(1, ROUNDS + 1)]
    counts = [Counter[str]() for _ in ends]
    for block in blocks:
        for transaction in block["transactions"]:
            name = names.get(bytes.fromhex(transaction["input"][2:10]))
            number = int(block["number"], 16)
            if name is not None and number <= ends[-1]:
                counts[bisect_left(ends, number)][name] += 1
    print("transactions by round:", *(dict(count) for count in counts), sep="\n  ")
    for number, count in enumerate(counts, 1):
        assert count.total() <= MEMBERS + 2, f"round {number}: {count}"


async def check_payouts(scenario: Scenario) -> None:
    """Check that rewards match the chain's records, that stakes and the pool are refunded, and that no token is lost."""
    due = await earnings(scenario)
    for number, organisation in enumerate(scenario.organisations):
        if number != VICTIM or due[organisation.account]:
            await command("claim", organisation.manifest, "--home", organisation.home)
        if number != VICTIM:
            await command("withdraw", organisation.manifest, "--home", organisation.home)
    first = scenario.organisations[0]
    await command("refund", first.manifest, "--home", first.home)
    totals, money = await scenario.treasury.totals(), await scenario.treasury.token()
    balances = {each.account: await money.balance(each.account) for each in scenario.organisations}
    refunded = POOL - sum(due.values()) - totals.pool
    for number, organisation in enumerate(scenario.organisations):
        stake = 0 if number == VICTIM else STAKE
        expected = due[organisation.account] + stake + (refunded if number == 0 else 0)
        assert balances[organisation.account] == expected, organisation.address
    # Only rounding remainders and the slashed stake, whose notice period has not ended, remain.
    assert (totals.owed, totals.staked, totals.taken) == (0, STAKE, 0)
    assert 0 <= totals.pool <= ROUNDS
    held = await money.balance(scenario.treasury.address)
    assert held == totals.pool + STAKE
    assert sum(balances.values()) + held + await money.balance(scenario.purse.address) == SUPPLY


async def earnings(scenario: Scenario) -> Counter[bytes]:
    """Compute the rewards independently: the attesters' bonus, and equal shares for included members until expulsion."""
    records = await read_swarm_contract_events(
        scenario.rpc, scenario.contract.address, await scenario.rpc.block_number()
    )
    accounts = {record.index: record.address for record in records if isinstance(record, Enrolled)}
    (expelled,) = (record for record in records if isinstance(record, Expelled))
    assert expelled.address == scenario.organisations[VICTIM].account
    due: Counter[bytes] = Counter()
    for number in range(1, ROUNDS + 1):
        result = await scenario.contract.result(number)
        paid = [i for i in iter_bits(result.included) if accounts[i] != expelled.address or number < expelled.round]
        attested = [i for i in paid if result.attesters >> i & 1]
        bonus = PER_ROUND // 10 if attested else 0
        for index in paid:
            due[accounts[index]] += (PER_ROUND - bonus) // len(paid)
        for index in attested:
            due[accounts[index]] += bonus // len(attested)
    return due
