"""The transactions with which a site joins a chain and votes on its sites (validator/Validators.sol)."""

from collections.abc import Collection

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.abi_codec import AbiFunction, load_compiled_contract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.validator.messages import Account, NodeStatus
from swarmp2p.control.validator.program import MIN_VALIDATORS

CONTRACT = (0x1000).to_bytes(20)
_GAS_PER_SITE = 150_000
"""An estimate would be too low for the vote that turns out to be the deciding one."""


def _declare(name: str, *inputs: str) -> AbiFunction:
    return AbiFunction(name, keccak256(f"{name}({','.join(inputs)})".encode())[:4], inputs, ())


_REGISTER, _VOTE = _declare("register", "bytes32"), _declare("vote", "address[]")
_HAS_VOTED = _declare("hasVoted", "address", "address[]")


def choose_vote(
    status: NodeStatus, me: Account, wanted: Collection[Account], running: Collection[Account]
) -> list[Account] | None:
    """Return the sites for which a validator votes, or None if the chain could not continue with them."""
    if me not in wanted and status.validators == [me]:  # Its successor votes the absent sites in again.
        wanted = [site for site in wanted if site in running]
    if not (registered := sorted(status.keys.keys() & wanted)):
        return None
    # If a leaving site casts the deciding vote, the contract makes the first site the only validator.
    if me not in wanted and len(wanted) < MIN_VALIDATORS and registered[0] not in running:
        return None
    return sorted(wanted)


async def update_membership(
    rpc: RpcClient, key: Key, status: NodeStatus, wanted: Collection[Account], running: Collection[Account]
) -> None:
    """Register this site's node or vote for the `wanted` sites, if either is due. The `running` sites' nodes can sign."""
    me = f"0x{key.address.hex()}"
    listed = [site.account for site in status.sites]
    sites = choose_vote(status, me, wanted, running) or listed
    if status.syncing or status.recovering or me not in listed:
        return
    if status.key not in status.keys.values() and me in wanted:
        data = _REGISTER.encode(bytes.fromhex(status.key[2:]))
    elif me in status.validators and listed != sites:
        call = {"to": f"0x{CONTRACT.hex()}", "data": f"0x{_HAS_VOTED.encode(me, sites).hex()}"}
        if int(await rpc.call("eth_call", call, "latest"), 16):
            return
        data = _VOTE.encode(sites)
    else:
        return
    # A transaction that timed out on a stalled chain is still waiting, and must not be followed by copies.
    if len({await rpc.number("eth_getTransactionCount", me, block) for block in ("latest", "pending")}) == 1:
        sender = TransactionSender(rpc, key.secret, load_compiled_contract())
        await sender.send("validators", CONTRACT, data, gas=_GAS_PER_SITE * (1 + max(len(listed), len(sites))))
