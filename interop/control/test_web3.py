"""web3.py and this library's client agree on the contracts' views, calldata and events."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from hexbytes import HexBytes
from web3.contract import Contract
from web3.exceptions import ContractCustomError

from interop.support.client_calls import record_calls, solidity_value
from interop.support.contract_lifecycle import STAKE, open_paid_swarm, whole_life
from interop.support.swarm_on_anvil import needs_anvil
from interop.support.web3_members import EXPEL, STOP, Web3Member, claim, enrol, merge, vote
from swarmp2p.adapters.web3_contracts import open_contracts
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.history import read_swarm_contract_events, read_treasury_history
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.types import Phase, StopReason
from tests.control.chain.paid_swarm import PaidSwarm
from tests.long_runs import long_cases

CHAINS = ["embedded", pytest.param("anvil", marks=[needs_anvil, pytest.mark.long])]
MEMBERS = 5
COMPILED = {"swarm": "Swarm", "treasury": "SwarmTreasury", "token": "SwarmToken"}
WITH_PERMITS = {
    ("treasury", "fundWithPermit"), ("treasury", "stakeWithPermit"), ("token", "permit"), ("token", "transferFrom")
}  # fmt: skip
"""The functions that the library's client never calls."""
NOT_RECORDED = {"Joined", "Failed", "Aborted", "Addressed", "Bound"}
"""Events of which the library keeps no record."""


async def in_thread[T](work: Callable[..., T], *arguments: Any) -> T:
    """Run blocking web3.py code in a thread, because the embedded chain shares this event loop."""
    return await trio.to_thread.run_sync(work, *arguments)


def open_web3(swarm: PaidSwarm, folder: Path) -> dict[str, Contract]:
    path = folder / "swarm.toml"
    path.write_text(render(swarm.manifest), encoding="utf-8")
    contracts = open_contracts(path)
    assert contracts.treasury is not None
    assert contracts.token is not None
    return {"swarm": contracts.swarm, "treasury": contracts.treasury, "token": contracts.token}


def functions(kind: str, *, views: bool) -> dict[str, list[str]]:
    """Return the argument names of each view function, or of each state-changing function."""
    entries = [entry for entry in load_compiled_contract(COMPILED[kind]).entries if entry["type"] == "function"]
    return {
        entry["name"]: [each["name"] for each in entry["inputs"]]
        for entry in entries
        if (entry["stateMutability"] in ("view", "pure")) == views
    }


def plain(value: Any) -> Any:
    """Normalize either client's value: structs become dicts, and bytes and addresses become lowercase hex."""
    if hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, dict):
        return {name: plain(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    if isinstance(value, bytes):
        return HexBytes(value).to_0x_hex()
    return value.lower() if isinstance(value, str) else int(value)


def nameless(value: Any) -> Any:
    """Convert structs to lists, which is how this library's codec returns them."""
    if isinstance(value, dict | list):
        return [nameless(each) for each in (value.values() if isinstance(value, dict) else value)]
    return value


def nameless_values(struct: dict[str, Any]) -> dict[str, Any]:
    return {name: nameless(value) for name, value in struct.items()}


def known_to(theirs: Any, ours: Any) -> Any:
    """Our value without the fields that this version of the contracts does not have."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        return {name: known_to(value, ours.get(name)) for name, value in theirs.items()}
    if isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        return [known_to(*pair) for pair in zip(theirs, ours, strict=True)]
    return ours


# ---- View functions


def arguments_of(names: list[str], accounts: list[str], rounds: int) -> Iterator[tuple[Any, ...]]:
    """Yield the argument tuples to try for a view function with these parameter names."""
    if not names:
        yield ()
    elif names in (["round"], ["i"]):
        yield from ((number,) for number in range(rounds + 2))
    elif names == ["owner", "spender"]:
        yield from ((one, other) for one in accounts for other in accounts)
    elif names == ["round", "pot", "payees"]:
        yield 1, 1000, tuple((account, place, bytes([place + 1]) * 32, 5) for place, account in enumerate(accounts))
    else:
        assert len(names) == 1, names
        yield from ((account,) for account in accounts)


def ask_web3(contract: Contract, name: str, arguments: tuple[Any, ...]) -> Any:
    """Return the call's result, or the name of the error with which it reverts."""
    try:
        return plain(contract.functions[name](*arguments).call())
    except ContractCustomError as error:
        return str(error.message)


async def ask_codec(swarm: PaidSwarm, contract: Contract, kind: str, name: str, arguments: tuple[Any, ...]) -> Any:
    compiled = load_compiled_contract(COMPILED[kind])
    function = compiled.functions[name]
    try:
        call = {"to": contract.address, "data": "0x" + function.encode(*arguments).hex()}
        output = await swarm.rpc.call("eth_call", call, "latest")
    except JsonRpcResponseError as error:
        return compiled.describe_revert(error.data)
    values = plain(function.decode(bytes.fromhex(output[2:])))
    return values[0] if len(values) == 1 else values


async def check_views(swarm: PaidSwarm, contracts: dict[str, Contract]) -> int:
    """Compare every view function for every account and round, and return the number of comparisons."""
    view, checked = await swarm.contract(0).state(), 0
    addresses = [swarm.rewards.treasury, *(key.address for key in swarm.keys)]
    accounts = [solidity_value(address) for address in addresses]
    typed = await read_typed(swarm, addresses, view.round)
    for kind, contract in contracts.items():
        for name, names in functions(kind, views=True).items():
            for arguments in arguments_of(names, accounts, view.round):
                theirs = await in_thread(ask_web3, contract, name, arguments)
                where = (kind, name, arguments)
                assert await ask_codec(swarm, contract, *where) == nameless(theirs), where
                if where in typed:
                    assert known_to(theirs, plain(solidity_value(typed.pop(where)))) == theirs, where
                checked += 1
    assert not typed
    return checked


async def read_typed(swarm: PaidSwarm, addresses: list[bytes], rounds: int) -> dict[tuple[Any, ...], Any]:
    """Return the results of the client's typed methods, by contract, function and arguments."""
    contract, treasury = swarm.contract(0), swarm.treasury(0)
    token = await treasury.token()
    found: dict[tuple[Any, ...], Any] = {
        ("swarm", "state", ()): await contract.state(),
        ("swarm", "config", ()): await contract.config(),
        ("swarm", "domainSeparator", ()): await contract.domain(),
        ("treasury", "terms", ()): await treasury.terms(),
        ("treasury", "swarm", ()): await treasury.swarm(),
        ("treasury", "totals", ()): await treasury.totals(),
        ("token", "symbol", ()): await token.symbol(),
        ("token", "decimals", ()): await token.decimals(),
    }
    for number in range(rounds + 2):
        found["swarm", "result", (number,)] = await contract.result(number)
    for address in addresses:
        account = solidity_value(address)
        found["swarm", "memberOf", (account,)] = await contract.member(address)
        found["treasury", "accountOf", (account,)] = await treasury.account_of(address)
        found["token", "balanceOf", (account,)] = await token.balance(address)
        found["token", "allowance", (account, account)] = await token.allowance(address, address)
    recorded = await contract.addresses()
    for address, multiaddrs in ((each, recorded[each]) for each in addresses if each in recorded):
        found["swarm", "addressesOf", (solidity_value(address),)] = "\n".join(multiaddrs).encode()
    return found


@pytest.mark.parametrize("chain", [pytest.param("anvil", marks=needs_anvil), *long_cases(["embedded"])])
async def test_view_results_match_web3(tmp_path: Path, chain: str) -> None:
    async with open_paid_swarm(chain, tmp_path, MEMBERS) as (swarm, later):
        contracts = await in_thread(open_web3, swarm, tmp_path)

        async def look(part: str) -> None:
            print(f"{part}: {await check_views(swarm, contracts)} answers are the same")

        await whole_life(swarm, later, look)


# ---- Transactions


def sent_to(contracts: dict[str, Contract]) -> list[tuple[str, HexBytes]]:
    """Return the contract name and calldata of each transaction to these contracts, in chain order."""
    web3 = contracts["swarm"].w3
    names = {contract.address: name for name, contract in contracts.items()}
    blocks = [web3.eth.get_block(number, full_transactions=True) for number in range(web3.eth.block_number + 1)]
    sent: list[Any] = [transaction for block in blocks for transaction in block["transactions"]]
    return [(names[each["to"]], each["input"]) for each in sent if each.get("to") in names]


def check_creation(contract: Contract, kind: str, transaction: bytes, struct: dict[str, Any]) -> None:
    """Check that the deployment transaction matches web3.py's encoding of the constructor call with `struct`."""
    web3 = contract.w3
    (constructor,) = (entry for entry in contract.abi if entry["type"] == "constructor")
    values = tuple(struct[each["name"]] for each in constructor["inputs"][0]["components"])
    sent, code = (
        web3.eth.get_transaction(HexBytes(transaction))["input"],
        load_compiled_contract(COMPILED[kind]).bytecode,
    )
    # A random value follows the 32-byte offset of the swarm's configuration.
    random = [bytes(sent[len(code) + 32 : len(code) + 64])] * (len(constructor["inputs"]) - 1)
    made = web3.eth.contract(abi=contract.abi, bytecode=code).constructor(values, *random)
    assert web3.eth.get_transaction_receipt(HexBytes(transaction))["contractAddress"] == contract.address
    assert sent.to_0x_hex() == made.data_in_transaction


@pytest.mark.parametrize("chain", CHAINS)
async def test_calldata_and_event_history_match_web3(
    tmp_path: Path, chain: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    changing = {kind: functions(kind, views=False) for kind in COMPILED}
    calls = record_calls(monkeypatch, changing)
    async with open_paid_swarm(chain, tmp_path, MEMBERS) as (swarm, later):
        await whole_life(swarm, later)
        contracts = await in_thread(open_web3, swarm, tmp_path)
        sent = await in_thread(sent_to, contracts)
        for (kind, data), call in zip(sent, calls, strict=True):
            assert kind == call.contract, call
            assert contracts[kind].encode_abi(call.function, kwargs=call.arguments) == data.to_0x_hex(), call
        config, terms = solidity_value(swarm.manifest.config()), solidity_value(await swarm.treasury(0).terms())
        by = swarm.manifest.transaction, swarm.rewards.treasury_transaction
        await in_thread(check_creation, contracts["swarm"], "swarm", by[0], config)
        await in_thread(check_creation, contracts["treasury"], "treasury", by[1], terms)
        assert await check_past(swarm, contracts) == (event_names("swarm") | event_names("treasury")) - NOT_RECORDED
    everything = {(kind, name) for kind, names in changing.items() for name in names}
    assert everything - {(call.contract, call.function) for call in calls} == WITH_PERMITS


# ---- Events


def events_of(contract: Contract, names: set[str]) -> list[Any]:
    """The logs of these events as web3.py reads them, in the chain's order."""
    found = [log for name in names for log in contract.events[name]().get_logs(from_block=0)]
    return sorted(found, key=lambda log: (log["blockNumber"], log["logIndex"]))


def check_record(contract: Contract, record: Any, event: Any) -> None:
    """Check a record against its event, and against the block and call arguments if it includes them."""
    web3, said = contract.w3, solidity_value(record)
    call, ours = said.pop("call", None), plain(said)
    assert type(record).__name__ == event["event"]
    theirs = plain(dict(event["args"]))
    if "from" in theirs:
        theirs["account"] = theirs.pop("from")
    theirs |= {
        "blockNumber": event["blockNumber"],
        "blockTimestamp": web3.eth.get_block(event["blockNumber"])["timestamp"],
    }
    if call is not None:
        transaction = web3.eth.get_transaction(event["transactionHash"])
        _, arguments = contract.decode_function_input(transaction["input"])
        words = plain(arguments) | dict.fromkeys(("sender", "signer"), transaction["from"].lower())
        assert nameless_values({name: words[name] for name in call}) == nameless_values(plain(call))
    assert {name: theirs[name] for name in ours} == ours
    assert theirs.keys() - ours.keys() <= {"metric", "blockNumber", "blockTimestamp"}


async def check_past(swarm: PaidSwarm, contracts: dict[str, Contract]) -> set[str]:
    """Compare the library's history records with web3.py's events, and return the names of the events seen."""
    last, told = await swarm.rpc.block_number(), set()
    histories = {
        "swarm": await read_swarm_contract_events(swarm.rpc, swarm.manifest.contract, last),
        "treasury": await read_treasury_history(swarm.rpc, swarm.rewards.treasury, last),
    }
    for kind, records in histories.items():
        events = await in_thread(events_of, contracts[kind], event_names(kind) - NOT_RECORDED)
        for record, event in zip(records, events, strict=True):
            await in_thread(check_record, contracts[kind], record, event)
            told.add(event["event"])
    return told


def event_names(kind: str) -> set[str]:
    return {each["name"] for each in load_compiled_contract(COMPILED[kind]).entries if each["type"] == "event"}


# ---- A swarm without this library's client


@pytest.mark.parametrize("chain", CHAINS)
async def test_members_can_enrol_merge_claim_and_vote_with_only_web3(tmp_path: Path, chain: str) -> None:

    def live(swarm: PaidSwarm) -> list[int]:
        opened = [open_contracts(tmp_path / "swarm.toml", key=key) for key in swarm.keys]
        members = [Web3Member(each, key.secret) for each, key in zip(opened, swarm.keys, strict=True)]
        founder = members[0]
        founder.send(founder.treasury.functions.fundWithPermit(*founder.permit(5000)))
        for member in members:
            enrol(founder, member, swarm.manifest.purpose_digest, STAKE)
        rounds = [merge(members, members[:2]) for _ in range(2)]
        paid = [claim(member, rounds if member is founder else ()) for member in members]
        vote(members[:2], EXPEL, members[2].account)
        vote(members[:2], STOP)
        return paid

    async with open_paid_swarm(chain, tmp_path, 3) as (swarm, _):
        contracts = await in_thread(open_web3, swarm, tmp_path)
        # Of a pot of 1000 a round, 100 are for the two that attested.
        assert await in_thread(live, swarm) == [2 * 350, 2 * 350, 2 * 300]
        view = await swarm.contract(0).state()
        assert (view.phase, view.merged_rounds, view.stop_reason) == (Phase.STOPPED, 2, StopReason.VOTE)
        await check_views(swarm, contracts)
        assert {"Enrolled", "Merged", "Expelled", "Stopped", "Claimed"} < await check_past(swarm, contracts)
