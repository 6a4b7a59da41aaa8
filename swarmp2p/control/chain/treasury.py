"""Clients for a swarm's treasury contract and its ERC-20 token (see contracts/src/interfaces/ISwarmTreasury.sol)."""

from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from typing import Any

from swarmp2p.common.event_loops import require_trio
from swarmp2p.control.chain.abi_codec import Artefact, load_compiled_contract, to_abi_struct
from swarmp2p.control.chain.accounts import PrivateKeyOrSigningAccount
from swarmp2p.control.chain.contract_client import ContractClient
from swarmp2p.control.chain.deployment import (
    DeployedContractAddressAndTx,
    contract_creation_code,
    deploy_contract,
    require_contract_at_address,
    verify_deployment,
)
from swarmp2p.control.chain.interface import Receipt, TransactionJournal
from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.errors import ConfigError, TransactionFailed, WrongChain
from swarmp2p.core.treasury_types import (
    RoundAwaitingRewardPayout,
    Statement,
    Totals,
    TreasuryAccountBalances,
    TreasuryParameters,
)
from swarmp2p.core.types import Address

BUILTIN_REWARD_POLICY_CONTRACTS = {"equal": "EqualShares", "weight": "WeightShares"}
"""The contract names of the reward policies that ship with this package, by their names in a manifest."""


class TreasuryContractClient(ContractClient):
    """A client for the contract that holds a swarm's stakes and reward pool. It takes the arguments of `ContractClient`."""

    _name = "SwarmTreasury"
    _token: "Token | None" = None

    # Reading

    async def verify_deployment(
        self,
        swarm: Address,
        terms: TreasuryParameters,
        policy: str,
        transaction: bytes,
        policy_transaction: bytes = b"",
    ) -> None:
        """Verify that a released version of the treasury contract was deployed at this address, for `swarm` and with
        the settings in `terms`.

        A built-in reward policy is verified too. A policy that the manifest names by address only has to be a contract.

        Raises:
            WrongChain: If the treasury or its policy differs.
            ConfigError: If the manifest names no deployment transaction.
        """
        compiled = await self._artifact()
        expected_code = contract_creation_code(compiled, to_abi_struct(compiled.functions["terms"], terms))
        description = "the treasury contract specified in swarm.toml"
        await verify_deployment(self.rpc, self.address, transaction, expected_code, description)
        if policy in BUILTIN_REWARD_POLICY_CONTRACTS:
            policy_artifact = load_compiled_contract(BUILTIN_REWARD_POLICY_CONTRACTS[policy], await self.version())
            expected_code, description = (
                contract_creation_code(policy_artifact),
                f'the reward policy contract "{policy}"',
            )
            await verify_deployment(self.rpc, terms.policy, policy_transaction, expected_code, description)
        else:
            await require_contract_at_address(self.rpc, terms.policy)
        if await self.swarm() != swarm:
            raise WrongChain(
                f"The treasury contract 0x{self.address.hex()} belongs to a different swarm.",
                "Do not use this swarm manifest (swarm.toml), because it cannot be trusted.",
            )

    async def terms(self) -> TreasuryParameters:
        """Return the staking and reward settings with which the treasury contract was deployed."""
        return TreasuryParameters(**await self._read_fields("terms"))

    async def swarm(self) -> Address:
        """Return the address of the swarm contract whose stakes and rewards this treasury holds, or 20 zero bytes if
        `bind` has not linked one yet.
        """
        (address,) = await self._read("swarm")
        return from_hex(address)

    async def totals(self, block: int | None = None) -> Totals:
        """Return the size of the reward pool and the token amounts summed over all accounts, at a recent block or by
        default at the latest one.
        """
        return Totals(**await self._read_fields("totals", block=_format_block_number_or_latest(block)))

    async def account_of(self, account: Address) -> TreasuryAccountBalances:
        """Return the treasury's record of an account, including its stake."""
        return TreasuryAccountBalances(**await self._read_fields("accountOf", account))

    async def accounts_of(
        self, accounts: Sequence[Address], block: int | None = None
    ) -> dict[Address, TreasuryAccountBalances]:
        """Return the treasury's records of several accounts, at a recent block or by default at the latest one."""
        outputs = await self._read_batch("accountOf", accounts, _format_block_number_or_latest(block))
        return {account: TreasuryAccountBalances(*values) for account, values in zip(accounts, outputs, strict=True)}

    async def token(self) -> "Token":
        """Return a client for the treasury's token that shares this client's transaction sender."""
        if self._token is None:
            self._token = Token(self.rpc, (await self.terms()).token, self._sender)
        return self._token

    # Transactions

    async def bind(self, swarm: Address) -> Receipt:
        """Link this treasury to the swarm contract whose stakes and rewards it will hold. Only the deployer can do
        this, and only once.
        """
        return await self._send("bind", "bind", swarm)

    async def fund(self, amount: int) -> Receipt:
        """Pay tokens into the reward pool, approving the transfer first if necessary."""
        await self._ensure_allowance(amount)
        return await self._send(f"fund:{amount}", "fund", amount)

    async def stake(self, amount: int) -> Receipt:
        """Add tokens to this account's stake, approving the transfer first if necessary."""
        await self._ensure_allowance(amount)
        return await self._send(f"stake:{amount}", "stake", amount)

    async def request_unstake(self) -> Receipt:
        """Request the return of this account's stake, which can be withdrawn after a delay."""
        return await self._send("unstake", "requestUnstake")

    async def withdraw_stake(self) -> Receipt:
        """Withdraw this account's stake, which requires that it is no longer a member.

        The unstaking delay must have passed since `request_unstake`, or since the swarm stopped.
        """
        return await self._send_due("withdraw", "withdrawStake", too_early="TooEarly")

    async def settle(self, settlements: Sequence[RoundAwaitingRewardPayout]) -> Receipt:
        """Credit the rewards for training rounds that produced a merged model to the members that earned them. Any
        account may do this.
        """
        return await self._send("settle", "settle", list(map(astuple, settlements)))

    async def claim(self, settlements: Sequence[RoundAwaitingRewardPayout] = ()) -> Receipt:
        """Credit the rewards for the given training rounds to their members, and pay out everything that this account
        is owed.
        """
        return await self._send("claim", "claim", list(map(astuple, settlements)))

    async def slash(self, account: Address) -> Receipt:
        """Confiscate the stake of a member that a vote has expelled and slashed. Any account may do this."""
        return await self._send_due(f"slash:{account.hex()}", "slash", account, too_early="TooEarly")

    async def prove_contradiction(self, first: Statement, second: Statement, slice_: int) -> Receipt:
        """Confiscate a member's stake by presenting two contradictory messages that it signed. Any account may do this."""
        return await self._send("prove", "proveContradiction", astuple(first), astuple(second), slice_)

    async def refund(self) -> Receipt:
        """Withdraw this account's share of the remaining reward pool after the swarm has stopped."""
        return await self._send("refund", "refund")

    # Helpers

    async def _ensure_allowance(self, amount: int) -> None:
        token = await self.token()
        if await token.balance(self.account) < amount:
            raise TransactionFailed(
                f"The account {to_hex(self.account)} holds less than the required {amount} base units of the "
                f"token {to_hex(token.address)}.",
                "Transfer more of that token to the account first.",
                error="InsufficientBalance",
            )
        allowed = await token.allowance(self.account, self.address)
        if allowed < amount:
            if allowed:  # Some tokens allow an approval to be changed only from zero.
                await token.approve(self.address, 0)
            await token.approve(self.address, amount)


class Token(ContractClient):
    """A client for an ERC-20 token.

    Args:
        rpc: The RPC client for the token's chain. The caller remains responsible for closing it.
        address: The address of the token contract.
        secret: The 32-byte private key or the account that signs transactions, or another client's `sender`.
        journal: The journal that stores transactions before they are sent, if any.
    """

    _name = "SwarmToken"
    _version = LATEST_CONTRACT_VERSION

    async def balance(self, account: Address) -> int:
        """Return an account's token balance.

        Args:
            account: The address of the account.

        Returns:
            The balance in the token's smallest unit.
        """
        return int((await self._read("balanceOf", account))[0])

    async def allowance(self, owner: Address, spender: Address) -> int:
        """Return the amount that one account may transfer from another.

        Args:
            owner: The account that holds the tokens.
            spender: The account that may transfer them.

        Returns:
            The allowance in the token's smallest unit.
        """
        return int((await self._read("allowance", owner, spender))[0])

    async def symbol(self) -> str:
        """Return the token's ticker symbol.

        Raises:
            WrongChain: If the token has none. ERC-20 makes it optional.
        """
        return str((await self._read("symbol"))[0])

    async def decimals(self) -> int:
        """Return the number of decimal places with which the token's amounts are displayed.

        Raises:
            WrongChain: If the token does not specify it. ERC-20 makes it optional.
        """
        return int((await self._read("decimals"))[0])

    async def approve(self, spender: Address, amount: int) -> Receipt:
        """Allow another account to transfer tokens from this one.

        Args:
            spender: The account that may transfer the tokens.
            amount: The new allowance, in the token's smallest unit.

        Returns:
            The transaction's receipt.
        """
        return await self._send(f"approve:{spender.hex()}:{amount}", "approve", spender, amount)

    async def transfer(self, to: Address, amount: int) -> Receipt:
        """Transfer tokens to another account.

        Args:
            to: The recipient.
            amount: The amount, in the token's smallest unit.

        Returns:
            The transaction's receipt.
        """
        return await self._send(f"transfer:{to.hex()}:{amount}", "transfer", to, amount)


async def deploy_token(
    rpc: RpcClient,
    secret: PrivateKeyOrSigningAccount,
    name: str,
    symbol: str,
    supply: int,
    holder: Address,
    journal: TransactionJournal | None = None,
) -> Address:
    """Deploy a new ERC-20 `SwarmToken` whose entire supply belongs to one account.

    Args:
        rpc: The RPC client.
        secret: The private key or account that signs the deployment.
        name: The token's name.
        symbol: The token's ticker symbol.
        supply: The total supply, in the token's smallest unit.
        holder: The account that receives the supply.
        journal: The journal that stores the transaction before it is sent, if any.

    Returns:
        The address of the token.

    Raises:
        TransactionFailed: If the deployment fails.
    """
    compiled = load_compiled_contract("SwarmToken")
    return (await deploy_contract(rpc, secret, "SwarmToken", compiled, journal, name, symbol, supply, holder)).address


@dataclass(frozen=True, slots=True)
class DeployedTreasury:
    """A newly deployed treasury (the contract for stakes and rewards), and the reward policy contract that was deployed
    for it.
    """

    treasury: DeployedContractAddressAndTx
    policy: DeployedContractAddressAndTx | None
    """The policy's deployment, or `None` if an existing policy contract is used."""


async def deploy_treasury(
    rpc: RpcClient,
    secret: PrivateKeyOrSigningAccount,
    terms: TreasuryParameters,
    policy: str,
    journal: TransactionJournal | None = None,
    *,
    version: int = LATEST_CONTRACT_VERSION,
) -> DeployedTreasury:
    """Deploy a treasury (the contract for stakes and rewards) that is not yet linked to a swarm's contract.

    If `policy` names a built-in reward policy, that is deployed first. Otherwise the policy address in `terms` is used.
    The swarm contract must have the same version as the treasury.

    Raises:
        ConfigError: If the token address is not a contract.
        TransactionFailed: If the constructor rejects the settings in `terms`.
    """
    if len(await rpc.call("eth_getCode", to_hex(terms.token), "latest")) <= 2:
        raise ConfigError(
            f"No token contract exists at {to_hex(terms.token)} on this chain.",
            "Set `token` under [rewards] to the address of an ERC-20 contract. You can deploy one with `swarmp2p token`.",
        )
    policy_deployment = None
    if policy in BUILTIN_REWARD_POLICY_CONTRACTS:
        policy_deployment = await deploy_contract(
            rpc,
            secret,
            BUILTIN_REWARD_POLICY_CONTRACTS[policy],
            load_compiled_contract(BUILTIN_REWARD_POLICY_CONTRACTS[policy], version),
            journal,
        )
        terms = replace(terms, policy=policy_deployment.address)
    compiled = load_compiled_contract("SwarmTreasury", version)
    terms_struct = to_abi_struct(compiled.functions["terms"], terms)
    return DeployedTreasury(
        await deploy_contract(rpc, secret, "SwarmTreasury", compiled, journal, terms_struct), policy_deployment
    )


async def deploy_policy(
    rpc: RpcClient,
    secret: PrivateKeyOrSigningAccount,
    compiled: Artefact,
    *arguments: Any,
    journal: TransactionJournal | None = None,
) -> Address:
    """Deploy a custom reward policy, which is a contract that decides how a round's reward is divided among members.

    Args:
        rpc: The RPC client.
        secret: The private key or account that signs the deployment.
        compiled: A compiled contract that implements `IRewardPolicy`, as returned by `parse_artefact`.
        *arguments: The arguments of the contract's constructor.
        journal: The journal that stores the transaction before it is sent, if any.

    Returns:
        The address of the policy, for use in the manifest.

    Raises:
        ConfigError: If the contract has no matching `shares` function.
        TransactionFailed: If the constructor reverts.
    """
    require_trio("deploy_policy")
    expected = load_compiled_contract("EqualShares").functions["shares"]
    actual = compiled.functions.get("shares")
    if actual is None or (actual.selector, actual.outputs) != (expected.selector, expected.outputs):
        raise ConfigError(
            "The contract is not a valid reward policy: it has no `shares` function with the required signature.",
            "Implement the `IRewardPolicy` interface.",
        )
    return (await deploy_contract(rpc, secret, "policy", compiled, journal, *arguments)).address


def _format_block_number_or_latest(block: int | None) -> str:
    return "latest" if block is None else hex(block)
