"""Operations on a swarm's money: reading balances, funding the reward pool, staking, claiming and withdrawing.

The command-line interface calls these functions. The rules are in the other modules of this package, and the contract
clients are in `swarmp2p.control.chain`. The functions do not lock the member's home directory, so a peer may be running
with the same key.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.identity import Key, parse_address
from swarmp2p.control.chain.accounts import Account, ByHand
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.faucet import fund as fund_from_faucet
from swarmp2p.control.chain.fees import gwei_to_wei
from swarmp2p.control.chain.history import read_swarm_contract_events, read_treasury_history
from swarmp2p.control.chain.idempotency import (
    IdempotentCommandInvocation,
    idempotent_command,
    open_verified_contract_client,
)
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import BUILTIN_REWARD_POLICY_CONTRACTS, Token, TreasuryContractClient, deploy_token
from swarmp2p.control.terms.manifest import Manifest, Rewards
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.contract_events import Enrolled, SwarmContractEvent, node_key_owners_from_events
from swarmp2p.core.errors import ConfigError, TransactionFailed, WrongChain
from swarmp2p.core.messages import to_slashing_evidence
from swarmp2p.core.treasury_types import Settled, Totals
from swarmp2p.core.types import Address, Phase, Status
from swarmp2p.money.bandwidth_receipts import read_bytes_served
from swarmp2p.money.contribution_metering import Contributions, tally_contributions
from swarmp2p.money.earnings import PayStatement, TokenUnit, TreasurySnapshot, build_earnings_statement
from swarmp2p.money.misconduct_proofs import MisconductProof
from swarmp2p.money.reward_policy import RewardPolicy, get_reward_policy
from swarmp2p.money.settlement import (
    affordable_settlements,
    expulsion_events_by_owner,
    find_rounds_with_merged_model,
    payout_rules_for_contract_version,
    pending_settlements,
    split_settlements_into_batches,
)


async def require_owner_account(contract: SwarmContract) -> None:
    """Raise `ConfigError` if the contract client signs with a node key (a key that only runs a member's peer) instead
    of the account that owns the membership.

    Stakes and earnings belong to the owner, so a stake from a node key would count for no one.
    """
    owner = await contract.owner_of(contract.account)
    if owner != contract.account:
        raise ConfigError(
            f"The node key 0x{contract.account.hex()} can only be used to run a peer and cannot manage funds. "
            f"The funds belong to the account that owns this key, 0x{owner.hex()}.",
            "Use the home directory that holds the owner's key, or pass --signer or --owner.",
        )


@dataclass(frozen=True, slots=True)
class SettlementSummary:
    """The number of rounds whose rewards were credited on chain (settled), and the number still waiting for the reward
    pool to be funded.
    """

    rounds: int
    waiting: int
    """The number of merged rounds that the pool cannot pay in full."""
    missing: int
    """An upper bound on the amount that must be paid in to settle the waiting rounds."""
    allows_partial: bool
    """Whether members may settle rounds with insufficient funds while the swarm runs, as contracts before version 3
    allow.
    """

    def describe_waiting(self, unit: TokenUnit) -> str:
        """Return a message about the rounds whose rewards are waiting for funds and how to get them paid, or an empty
        string if there are none.
        """
        if not self.waiting:
            return ""
        if self.allows_partial:
            fallback = "`swarmp2p claim --short` divides the remaining funds"
        else:
            fallback = "the remaining funds are divided when the swarm stops"
        return (
            f"The reward pool has insufficient funds to pay {self.waiting} completed "
            f"round{'s' * (self.waiting != 1)} in full. Deposit {unit.show(self.missing)} with `swarmp2p fund` "
            f"to cover the shortfall. Otherwise, {fallback}."
        )


async def _settle_rewards_and_slash_stakes(
    money: "Money", finished_round: int = 0, *, short: bool = False
) -> tuple[SettlementSummary, tuple[Address, ...]]:
    """Settle (credit on chain) the rewards of the rounds that the pool pays in full or that can no longer be funded,
    then confiscate forfeited stakes.

    Args:
        money: The swarm's contracts.
        finished_round: The last round that is over. Before a refund, the rounds up to it that produced no merged model
            must be settled too.
        short: Whether to also settle the underfunded rounds with the available funds, if the contracts allow it.

    Returns:
        The summary of the settlement, and the accounts whose stakes were confiscated.
    """
    treasury, view = money.treasury, await money.contract.state()
    records = await money.history(view)
    version, per_round, settled = await money.contract.version(), (await treasury.terms()).per_round, 0
    while True:
        totals = await treasury.totals()
        outstanding = pending_settlements(records, totals.settled_round, finished_round)
        pool, last_closed_round = _available_reward_funds(view, records, version, totals)
        settleable = (
            outstanding
            if short and version < 3
            else affordable_settlements(outstanding, pool, per_round, last_closed_round)
        )
        for batch in split_settlements_into_batches(settleable, totals.settled_round):
            await treasury.settle(batch)
        rounds = sum(bool(settlement.entries) for settlement in settleable)
        settled += rounds
        # Money left in the pool by rounding and duplicate updates may pay for another round. With a manually operated
        # account nothing is sent, so the chain does not change.
        if money.by_hand or not rounds:
            break
    waiting = sum(bool(settlement.entries) for settlement in outstanding) - rounds
    summary = SettlementSummary(settled, waiting, max(0, waiting * per_round - pool), version < 3)
    # Slash after settling, so that the rounds pay the predicted amounts.
    return summary, await _slash_forfeited_stakes(treasury, records, max(money.rpc.now(), view.block_timestamp))


def _available_reward_funds(
    view: View, records: Sequence[SwarmContractEvent], version: int, totals: Totals
) -> tuple[int, int]:
    """Return the part of the reward pool that is available to rounds that new deposits can still pay for, and the last
    round that new deposits no longer pay for.
    """
    if version > 1 and view.phase is Phase.STOPPED:
        return 0, view.round
    reopened = payout_rules_for_contract_version(records, version, totals.reopenings).reopened
    return (0, reopened[-1] - 1) if reopened else (totals.pool, 0)


async def _slash_forfeited_stakes(
    treasury: TreasuryContractClient, records: Sequence[SwarmContractEvent], now: float
) -> tuple[Address, ...]:
    """Confiscate the stakes that votes have forfeited, once their notice period is over, and return the affected
    accounts.
    """
    notice_cutoff = now - (await treasury.terms()).notice
    votes = expulsion_events_by_owner(records).items()
    voted = sorted(address for address, vote in votes if vote.slash and vote.block_timestamp <= notice_cutoff)
    accounts = await treasury.accounts_of(voted)
    slashed = tuple(address for address in voted if accounts[address].stake)
    for address in slashed:
        await treasury.slash(address)
    return slashed


MAX_TOKEN_SYMBOL_LENGTH = 16


@dataclass(frozen=True, slots=True)
class Money:
    """The clients for a swarm's contracts, bound to one account and verified against the manifest. Use `open_money` to
    get one.

    Attributes:
        rpc: The RPC client.
        manifest: The swarm's manifest.
        contract: The client for the swarm contract.
        treasury: The client for the treasury contract.
        unit: The token's symbol and decimals, for displaying amounts.
    """

    rpc: RpcClient
    manifest: Manifest
    contract: SwarmContract
    treasury: TreasuryContractClient
    unit: TokenUnit
    by_hand: bool = False
    """Whether calls are only recorded for manual sending (see `ByHand`). Results then reflect the chain before those
    calls.
    """

    @property
    def account(self) -> Address:
        """The address of the account that pays and is paid."""
        return self.treasury.account

    async def history(self, view: View) -> tuple[SwarmContractEvent, ...]:
        """Read the swarm contract's events.

        Args:
            view: The contract state whose block is the last one to read.

        Returns:
            The event records, in chain order.
        """
        return await read_swarm_contract_events(
            self.rpc, self.manifest.contract, view.block_number, self.manifest.transaction
        )


def rewards_of(manifest: Manifest) -> Rewards:
    """Return the settings by which a swarm rewards its members.

    Args:
        manifest: The swarm's shared configuration.

    Returns:
        The manifest's `[rewards]` section.

    Raises:
        ConfigError: If the swarm pays no rewards.
    """
    if manifest.rewards is None:
        raise ConfigError(
            f"The swarm {manifest.name!r} does not pay rewards, because its swarm.toml has no [rewards] section.",
            "Rewards cannot be added later. To use them, create a new swarm.",
        )
    return manifest.rewards


@asynccontextmanager
async def open_money(
    manifest: Manifest, key: Account | None = None, command: IdempotentCommandInvocation | None = None
) -> AsyncIterator[Money]:
    """Connect to the contracts of a swarm that pays rewards.

    Args:
        manifest: The swarm's manifest.
        key: The account that pays and is paid. It gets gas money from the faucet if the chain has one. Omit it for
            read-only use.
        command: Identifies this invocation, so that retrying it after an interruption sends nothing twice.

    Yields:
        The verified contract clients.

    Raises:
        ConfigError: If the swarm pays no rewards.
        WrongChain: If a contract does not match the manifest.
        ChainUnreachable: If no node responds.
        DoneEarlier: If an earlier run has already completed `command`.

    Example:
        ```python
        async with open_money(manifest, key) as money:
            paid = await claim(money)
            print(money.unit.show(paid.amount))
        ```
    """
    require_trio("open_money")
    rewards = rewards_of(manifest)
    payer = key or Key.generate()
    async with RpcClient.of(manifest) as rpc:
        rpc.max_gas_price = gwei_to_wei(manifest.settings.max_gas_price)
        await verify_deployed_swarm_contracts(rpc, manifest, SwarmContract(rpc, manifest.contract, payer))
        if key is not None and not isinstance(key, ByHand):
            await fund_from_faucet(rpc, key.address)
        async with idempotent_command(rpc, payer, command) as journal:
            contract = SwarmContract(rpc, manifest.contract, payer, journal)
            treasury = TreasuryContractClient(rpc, rewards.treasury, payer, journal)
            unit = await unit_of(await treasury.token())
            yield Money(rpc, manifest, contract, treasury, unit, isinstance(key, ByHand))


async def unit_of(token: Token) -> TokenUnit:
    """Read a token's symbol and decimals for displaying amounts.

    Tokens may omit both or report arbitrary values, so the values are sanitized.

    Args:
        token: The client for the token.

    Returns:
        The token's unit, or the symbol "units" with no decimals if the token provides none.
    """
    try:
        symbol, decimals = await token.symbol(), await token.decimals()
    except WrongChain:
        return TokenUnit("units", 0)
    printable = "".join(letter for letter in symbol if letter.isascii() and letter.isprintable())
    return TokenUnit(printable[:MAX_TOKEN_SYMBOL_LENGTH] or "units", decimals if decimals <= 77 else 0)


async def read_statement(manifest: Manifest, twin: RewardPolicy | None = None) -> PayStatement:
    """Read each account's earnings, and the reasons for them, as of the latest block.

    Args:
        manifest: The swarm's manifest.
        twin: A Python implementation of a custom reward policy, used to predict rounds that are not settled yet. First
            check with `swarmp2p.testing.reward_checks` that it agrees with the contract.

    Returns:
        The earnings statement.

    Raises:
        ConfigError: If the swarm pays no rewards.
    """
    async with open_money(manifest) as money:
        view = await money.contract.state()
        return await statement_at(money, view.block_number, await money.history(view), twin)


async def statement_at(
    money: Money, block: int, records: Sequence[SwarmContractEvent], twin: RewardPolicy | None = None
) -> PayStatement:
    """Build the report of each account's earnings as of a block, from events of the swarm contract that have already
    been read.

    Args:
        money: The swarm's contracts.
        block: The number of a recent block.
        records: The swarm contract's events up to that block.
        twin: A Python implementation of a custom reward policy, as in `read_statement`.

    Returns:
        The earnings statement.
    """
    rewards = rewards_of(money.manifest)
    events = await read_treasury_history(money.rpc, money.treasury.address, block, rewards.treasury_transaction)
    owners = node_key_owners_from_events(records)
    accounts = {owners[record.address] for record in records if isinstance(record, Enrolled)}
    accounts |= {record.account for record in events if not isinstance(record, Settled)}
    rounds = [settlement.round for settlement in find_rounds_with_merged_model(records)]
    return build_earnings_statement(
        TreasurySnapshot(
            records,
            events,
            await money.contract.results(rounds),
            await money.treasury.accounts_of(sorted(accounts), block),
            await money.treasury.terms(),
            await money.treasury.totals(block),
            get_reward_policy(rewards.policy) if rewards.policy in BUILTIN_REWARD_POLICY_CONTRACTS else twin,
            money.unit,
            await money.contract.version(),
        )
    )


async def read_meter(manifest: Manifest, receipts: Path) -> Contributions:
    """Read how much work, such as training, merging and serving data, each member has contributed to a swarm.

    Args:
        manifest: The swarm's shared configuration.
        receipts: The path of the database of signed receipts for bytes served, in a peer's data directory. The file may
            be missing.

    Returns:
        The members' contributions.
    """
    async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
        last_block = (await contract.state()).block_number
        records = await read_swarm_contract_events(contract.rpc, manifest.contract, last_block, manifest.transaction)
        domain = await contract.domain()
    members = {record.address for record in records if isinstance(record, Enrolled)}
    return tally_contributions(records, domain, read_bytes_served(receipts, domain, members))


async def pay_in(money: Money, amount: int) -> int:
    """Pay tokens into the reward pool.

    Args:
        money: The swarm's contracts.
        amount: The amount, in the token's smallest unit.

    Returns:
        The pool's new balance.

    Raises:
        TransactionFailed: If the account has too few tokens, or with the error name `SwarmStopped` if the swarm has
            stopped.
    """
    if await money.contract.version() > 1:
        if (await money.contract.state()).phase is Phase.STOPPED:
            raise TransactionFailed(
                "Cannot fund the reward pool, because the swarm has stopped.",
                "You can fund it again if the members reopen the swarm with `swarmp2p vote reopen`.",
                error="SwarmStopped",
            )
        # Funds for the rounds before a reopening are kept separate, which requires settling those rounds first.
        if (await money.treasury.totals()).reopenings < await money.contract.reopenings():
            await _settle_rewards_and_slash_stakes(money)
    await money.treasury.fund(amount)
    return (await money.treasury.totals()).pool


async def transfer(money: Money, to: Address | str, amount: int) -> int:
    """Send the swarm's tokens to another account.

    Args:
        money: The swarm's contracts.
        to: The recipient's address, as bytes or hex text.
        amount: The amount, in the token's smallest unit.

    Returns:
        The sender's remaining balance.

    Raises:
        ConfigError: If `to` is not an address, or is one of the swarm's contracts.
        TransactionFailed: If the account has too few tokens.
    """
    to, rewards = parse_address(to), rewards_of(money.manifest)
    contracts = {
        money.manifest.contract: "the swarm's contract",
        rewards.token: "the token's contract",
        rewards.treasury: "the swarm's treasury contract",
    }
    if to in contracts:
        treasury_hint = "Use `swarmp2p fund` to fund the reward pool, or `swarmp2p stake` to deposit a stake."
        raise ConfigError(
            f"Refusing to send tokens to 0x{to.hex()}: that address is {contracts[to]}, so the tokens would be lost.",
            treasury_hint if to == rewards.treasury else "Pass the address of the recipient's account.",
        )
    token = await money.treasury.token()
    balance = await token.balance(money.account)
    if balance < amount:
        raise TransactionFailed(
            f"Insufficient token balance: 0x{money.account.hex()} has {money.unit.show(balance)}, but the "
            f"transfer needs {money.unit.show(amount)}.",
            "Run `swarmp2p rewards` to see unclaimed rewards and deposited stakes.",
            error="InsufficientBalance",
        )
    await token.transfer(to, amount)
    return await token.balance(money.account)


async def stake(money: Money, amount: int) -> int:
    """Add tokens to this account's stake.

    Args:
        money: The swarm's contracts.
        amount: The amount to add, in the token's smallest unit.

    Returns:
        The total stake.

    Raises:
        ConfigError: If the account is another owner's node key.
        TransactionFailed: If the account has too few tokens.
    """
    await require_owner_account(money.contract)
    await money.treasury.stake(amount)
    return (await money.treasury.account_of(money.account)).stake


@dataclass(frozen=True, slots=True)
class Paid:
    """The outcome of claiming rewards. `amount` is the payout in the token's smallest unit."""

    amount: int
    rounds: int
    """The number of rounds that were settled as part of the claim."""
    slashed: tuple[Address, ...]
    """The accounts whose forfeited stakes were confiscated."""
    waiting: str = ""
    """A message about the rounds that the pool cannot pay in full and how to settle them. Empty if there are none."""


async def claim(money: Money, *, short: bool = False) -> Paid:
    """Collect this account's rewards: settle (credit on chain) the rounds that the reward pool can pay in full,
    confiscate forfeited stakes, and pay out what this account is owed.

    Args:
        money: The swarm's contracts.
        short: Whether to settle the underfunded rounds too, which only contracts before version 3 allow. Those rounds
            pay what is in the pool and never pay more.

    Returns:
        The amount paid, and details of the settlement.

    Raises:
        TransactionFailed: With the error name `NothingOwed` if the account is owed nothing.
        ConfigError: If the account only runs a member's peer (a node key) and another account owns the membership.
    """
    summary, slashed = await _settle_rewards_and_slash_stakes(money, short=short)
    waiting = summary.describe_waiting(money.unit)
    owed = (await money.treasury.account_of(money.account)).owed
    if owed == 0 and not (money.by_hand and summary.rounds):
        await require_owner_account(money.contract)
        raise TransactionFailed(
            f"The account 0x{money.account.hex()} has no rewards to claim.",
            waiting or "Run `swarmp2p rewards` to see the payouts of each round.",
            error="NothingOwed",
        )
    await money.treasury.claim()
    return Paid(owed, summary.rounds, slashed, waiting)


async def refund(money: Money) -> int:
    """Settle the outstanding rounds of a stopped swarm, and take back the unspent part of this account's payments.

    Payments that were made before the swarm was reopened can be refunded while it runs.

    Args:
        money: The swarm's contracts.

    Returns:
        The refunded amount, in the token's smallest unit.

    Raises:
        TransactionFailed: If the swarm has not stopped, or nothing is left to refund.
    """
    view = await money.contract.state()
    treasury_account = await money.treasury.account_of(money.account)
    if view.phase is not Phase.STOPPED and not treasury_account.comes_back:
        raise TransactionFailed(
            "Cannot refund the reward pool, because the swarm is still running.",
            "Request the refund of unspent funds after the swarm has stopped.",
            error="NotRefundable",
        )
    summary, _ = await _settle_rewards_and_slash_stakes(
        money, view.round if view.phase is Phase.STOPPED else view.round - 1
    )
    refundable = (await money.treasury.account_of(money.account)).refundable
    # With version 1 contracts, rounds can still be waiting after the swarm has stopped, and the remaining funds belong
    # to them.
    waiting = "" if treasury_account.comes_back else summary.describe_waiting(money.unit)
    if refundable == 0 or waiting:
        raise TransactionFailed(
            f"The account 0x{money.account.hex()} has no refundable funds in the reward pool.",
            waiting or "Run `swarmp2p rewards` to see how the funds were spent.",
            error="NothingOwed",
        )
    await money.treasury.refund()
    return refundable


@dataclass(frozen=True, slots=True)
class Withdrawal:
    """The progress of withdrawing a stake. `amount` is the stake in the token's smallest unit."""

    amount: int
    wait_until: int
    """The Unix time from which the stake can be withdrawn, or 0 if it has been paid back."""


async def withdraw(money: Money) -> Withdrawal:
    """Take the next step in withdrawing this account's stake: request it, or collect it once the delay has passed.

    Args:
        money: The swarm's contracts.

    Returns:
        The stake, and the time from which to call again if it has not been paid back yet.

    Raises:
        TransactionFailed: If there is no stake, the stake is forfeited, or the account is still a member.
        ConfigError: If the account is another owner's node key.
    """
    treasury_account = await money.treasury.account_of(money.account)
    view = await money.contract.state()
    account_hex = f"0x{money.account.hex()}"
    if treasury_account.stake == 0:
        await require_owner_account(money.contract)
        raise TransactionFailed(
            f"The account {account_hex} has no deposited stake.",
            "There is nothing to withdraw.",
            error="NothingToWithdraw",
        )
    member = await money.contract.member(money.account)
    if member.status is Status.BARRED and expulsion_events_by_owner(await money.history(view))[money.account].slash:
        raise TransactionFailed(
            f"Cannot withdraw the stake (deposit) of {account_hex}, because the members have voted to confiscate it.",
            "Before the confiscation is carried out, the members can still reverse their decision with "
            "`swarmp2p vote acquit`.",
            error="StakeForfeit",
        )
    if view.phase is Phase.STOPPED:
        if await money.contract.version() > 1:
            unlocked_at = await _leave_stopped_swarm(money, view, treasury_account.unstake_at, member)
            if unlocked_at:
                return Withdrawal(treasury_account.stake, unlocked_at)
    else:
        if member.status.enrolled and money.rpc.now() <= member.expires:
            raise TransactionFailed(
                f"Cannot withdraw the stake of {account_hex} while that account is a member of the swarm.",
                "Run `swarmp2p leave` first.",
                error="StillAMember",
            )
        if treasury_account.unstake_at == 0:
            await money.treasury.request_unstake()
            if money.by_hand:
                return Withdrawal(
                    treasury_account.stake, int(money.rpc.now()) + (await money.treasury.terms()).unstake_delay
                )
            treasury_account = await money.treasury.account_of(money.account)
        if max(money.rpc.now(), view.block_timestamp) < treasury_account.unstake_at:
            return Withdrawal(treasury_account.stake, treasury_account.unstake_at)
    await money.treasury.withdraw_stake()
    return Withdrawal(treasury_account.stake, 0)


async def _leave_stopped_swarm(money: Money, view: View, unstake_at: int, member: Member) -> int:
    """End this account's membership in a stopped swarm before its stake is withdrawn, because members must have a stake
    if training is resumed.

    Misconduct in the last rounds can still forfeit the stake for a while, and the account does not leave during that
    period.

    Returns:
        The Unix time at which that period ends, or 0 if it is over.
    """
    delay_ends_at = view.quiet_since + (await money.treasury.terms()).unstake_delay
    unlocked_at = min(delay_ends_at, unstake_at or delay_ends_at)
    if max(money.rpc.now(), view.block_timestamp) < unlocked_at:
        return unlocked_at
    if member.status.enrolled and money.rpc.now() <= member.expires:
        await money.contract.leave()
    return 0


async def prove(money: Money, evidence: Sequence[Path]) -> dict[Address, int]:
    """Confiscate the stakes of members that signed contradictory statements.

    Args:
        money: The swarm's contracts.
        evidence: The paths of the misconduct proofs that peers have written.

    Returns:
        The confiscated amounts, by owner.

    Raises:
        ConfigError: If a file is not a valid proof for this swarm.
    """
    domain = await money.contract.domain()
    confiscated: dict[Address, int] = {}
    for proof in [MisconductProof.load(path, domain) for path in evidence]:
        owner = await money.contract.owner_of(proof.first.signer)
        treasury_account = await money.treasury.account_of(owner)
        if treasury_account.stake > 0 and not treasury_account.forfeit:
            first, second = to_slashing_evidence(proof.first), to_slashing_evidence(proof.second)
            await money.treasury.prove_contradiction(first, second, proof.slice)
            confiscated[owner] = treasury_account.stake
    return confiscated


async def new_token(
    rpc_urls: Sequence[str],
    key: Key,
    name: str,
    symbol: str,
    supply: int,
    command: IdempotentCommandInvocation | None = None,
    max_gas_price: float = PeerSettings().max_gas_price,
) -> Address:
    """Deploy an ERC-20 token whose entire supply belongs to the deploying account.

    Args:
        rpc_urls: The URLs of the chain's nodes.
        key: The key that deploys the token and receives the supply.
        name: The token's name.
        symbol: The token's ticker symbol.
        supply: The total supply, in the token's smallest unit.
        command: Identifies this invocation, so that retrying it after an interruption sends nothing twice.
        max_gas_price: The highest acceptable gas price in gwei.

    Returns:
        The address of the token.

    Raises:
        TransactionFailed: If the deployment fails.
        DoneEarlier: If an earlier run has already completed `command`.
    """
    async with RpcClient(rpc_urls) as rpc:
        rpc.max_gas_price = gwei_to_wei(max_gas_price)
        await fund_from_faucet(rpc, key.address)
        async with idempotent_command(rpc, key, command) as journal:
            return await deploy_token(rpc, key.secret, name, symbol, supply, key.address, journal)
