"""Members that use only web3.py and the contracts' ABIs. They submit and attest made-up digests without training."""

from collections.abc import Sequence
from typing import Any

from eth_account import Account
from web3 import Web3
from web3.contract import Contract
from web3.contract.contract import ContractFunction

from swarmp2p.adapters.web3_contracts import SwarmContracts

FAR = 2**40 - 1
"""A timestamp in the far future."""
ATTESTATION = {
    "round": "uint32", "inputs": "bytes32", "excluded": "uint256", "merged": "bytes32", "slices": "bytes32", "mask": "uint256"
}  # fmt: skip
PERMIT = {"owner": "address", "spender": "address", "value": "uint256", "nonce": "uint256", "deadline": "uint256"}
EXPEL, STOP = 1, 4


class Web3Member:
    """One member. `contracts` sign with its key."""

    def __init__(self, contracts: SwarmContracts, secret: bytes) -> None:
        assert contracts.treasury is not None
        assert contracts.token is not None
        self.web3, self.swarm = contracts.web3, contracts.swarm
        self.treasury, self.token = contracts.treasury, contracts.token
        self._secret = secret
        self.account = Account.from_key(secret).address

    def send(self, function: ContractFunction) -> None:
        """Send a transaction and assert that it succeeds."""
        receipt = self.web3.eth.wait_for_transaction_receipt(function.transact())
        assert receipt["status"] == 1, function

    def sign(self, name: str, types: dict[str, str], message: dict[str, Any]) -> bytes:
        """An EIP-712 signature for the swarm's contract."""
        domain = {
            "name": "swarmp2p", "version": "1", "chainId": self.web3.eth.chain_id,
            "verifyingContract": self.swarm.address, "salt": self.swarm.functions.salt().call(),
        }  # fmt: skip
        return self._sign(domain, name, types, message)

    def permit(self, amount: int) -> tuple[int, int, int, bytes, bytes]:
        """Amount, deadline and signature with which the treasury takes tokens without an approval (ERC-2612)."""
        owner, spender = self.account, self.treasury.address
        nonce = self.token.functions.nonces(owner).call()
        message = {"owner": owner, "spender": spender, "value": amount, "nonce": nonce, "deadline": FAR}
        _, name, version, chain_id, contract, _, _ = self.token.functions.eip712Domain().call()
        domain = {"name": name, "version": version, "chainId": chain_id, "verifyingContract": contract}
        signature = self._sign(domain, "Permit", PERMIT, message)
        return amount, FAR, signature[64], signature[:32], signature[32:64]

    def _sign(self, domain: dict[str, Any], name: str, types: dict[str, str], message: dict[str, Any]) -> bytes:
        fields = {name: [{"name": each, "type": kind} for each, kind in types.items()]}
        return bytes(Account.sign_typed_data(self._secret, domain, fields, message).signature)


def struct(contract: Contract, function: str) -> dict[str, str]:
    """Return the field names and types of a function's first argument, which the signed EIP-712 struct shares."""
    (entry,) = (each for each in contract.abi if each["type"] == "function" and each["name"] == function)
    return {each["name"]: each["type"] for each in entry["inputs"][0]["components"]}


def enrol(founder: Web3Member, member: Web3Member, purpose: bytes, stake: int) -> None:
    """The founder invites and lends the stake."""
    if member is not founder:
        founder.send(founder.token.functions.transfer(member.account, stake))
    member.send(member.treasury.functions.stakeWithPermit(*member.permit(stake)))
    term = member.swarm.functions.memberOf(member.account).call().term
    invite = {
        "invitee": member.account, "term": term, "maxWeight": 1000, "expires": FAR, "stake": stake, "purpose": purpose,
        "deadline": FAR,
    }  # fmt: skip
    signature = founder.sign("Invite", struct(founder.swarm, "enrol"), invite)
    member.send(member.swarm.functions.enrol(invite, [signature], b"/ip4/192.0.2.1/tcp/4001"))


def merge(members: Sequence[Web3Member], signers: Sequence[Web3Member]) -> int:
    """Run a round in which all members submit and `signers` attest, and return its number."""
    round_ = members[0].swarm.functions.state().call().round
    for number, member in enumerate(members, 1):
        digest = Web3.solidity_keccak(["uint32", "uint8"], [round_, number])
        member.send(member.swarm.functions.submitUpdate(round_, digest, 10 * number, -number, 4))
    state = members[0].swarm.functions.state().call()
    slices = [Web3.solidity_keccak(["uint8"], [number]) for number in range(state.k)]
    merged = Web3.solidity_keccak(["string", "uint32"], ["merged", round_])
    message = {
        "round": round_, "inputs": state.inputs, "excluded": 0, "merged": merged,
        "slices": Web3.keccak(b"".join(slices)), "mask": 2**state.k - 1,
    }  # fmt: skip
    in_order = sorted(signers, key=lambda each: int(each.account, 16))
    signatures = [(message["mask"], each.sign("Attestation", ATTESTATION, message)) for each in in_order]
    members[-1].send(members[-1].swarm.functions.finalize(round_, 0, merged, slices, signatures))
    return int(round_)


def claim(member: Web3Member, rounds: Sequence[int]) -> int:
    """Settle `rounds` from their events, claim the rewards, and return the amount received."""
    before = member.token.functions.balanceOf(member.account).call()
    updates = [each["args"] for each in member.swarm.events.Updated().get_logs(from_block=0)]
    settlements = [
        (round_, [(each.account, each.index, each.digest, each.weight) for each in updates if each.round == round_])
        for round_ in rounds
    ]
    member.send(member.treasury.functions.claim(settlements))
    return int(member.token.functions.balanceOf(member.account).call() - before)


def vote(voters: Sequence[Web3Member], kind: int, target: str = "0x" + "00" * 20) -> None:
    """Sign a vote with all `voters` and execute it."""
    ballot = voters[0].swarm.functions.state().call().ballot
    message = {"kind": kind, "target": target, "arg": 0, "ballot": ballot, "deadline": FAR}
    in_order = sorted(voters, key=lambda each: int(each.account, 16))
    signatures = [each.sign("Vote", struct(each.swarm, "execute"), message) for each in in_order]
    voters[0].send(voters[0].swarm.functions.execute(message, signatures))
