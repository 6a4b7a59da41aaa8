"""Commands for a swarm's tokens: balances, the reward pool, stakes, contribution metering and misconduct proofs."""

from collections.abc import Awaitable, Callable
from functools import wraps
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.signing import (
    TransactionCommandContext,
    check_optional_home_directory,
    format_utc,
    make_transaction_command_decorator,
    print_result,
    print_table,
)
from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE, EQUIVOCATION_EVIDENCE_FOLDER, key_of
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.types import Address

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.money.payments import Money


def _make_payment_command_decorator(
    name: str, *, again: bool = False
) -> Callable[[Callable[..., Awaitable[str]]], click.Command]:
    """Return a decorator that turns an async function into a command that sends token transactions.

    The function receives the open `Money` contracts, followed by the command's parameters, and returns the text to
    print.

    Args:
        name: The name of the command.
        again: Whether to offer `--again`, which makes a new payment even if an interrupted run has already made the
            same one.
    """

    def decorate(callback: Callable[..., Awaitable[str]]) -> click.Command:
        _, *argument_names = (
            item.name for item in signature(callback).parameters.values() if item.kind is not item.KEYWORD_ONLY
        )

        @click.command(name)
        @make_transaction_command_decorator(again=again)
        @wraps(callback)
        async def command(call: TransactionCommandContext, **kwargs: Any) -> None:
            details = (
                f"0x{kwargs[item].hex()}" if isinstance(kwargs[item], bytes) else kwargs[item]
                for item in argument_names
            )
            await _run_payment(call, name, lambda money: callback(money, **kwargs), *details)

        return command

    return decorate


async def _run_payment(
    tx_context: TransactionCommandContext, purpose: str, action: "Callable[[Money], Awaitable[str]]", *details: object
) -> None:
    """Connect to the swarm's payment contracts, run `action` on them, and print the text that it returns.

    `purpose` and `details` identify the command, so that a rerun does not pay twice (see
    `TransactionCommandContext.make_idempotent_command`).
    """
    from swarmp2p.money.payments import open_money

    async with open_money(
        tx_context.manifest, tx_context.account, tx_context.make_idempotent_command(purpose, *details)
    ) as money:
        # Print the outcome before the record of the command is discarded.
        tx_context.print_outcome(purpose or "submit the evidence", await action(money))


@click.command("balance")
@options.pass_loaded_manifest
@click.argument("account", type=options.ETHEREUM_ADDRESS_TYPE, required=False)
@options.peer_home_option
@options.json_output_option
def balance_command(manifest: "Manifest", account: Address | None, home: Path, as_json: bool) -> None:
    """Show an account's balance of the swarm's token.

    ACCOUNT defaults to the address of the key in your home directory. The balance excludes stakes and unclaimed
    rewards, which the swarm's treasury contract holds. Use `swarmp2p rewards` to see those.
    """
    from swarmp2p.money.payments import open_money

    async def print_balance() -> None:
        address = key_of(home).address if account is None else account
        async with open_money(manifest) as money:
            token = await money.treasury.token()
            units = await token.balance(address)
        body = {"account": f"0x{address.hex()}", "token": f"0x{token.address.hex()}", "balance": str(units)}
        print_result(as_json, body, f"0x{address.hex()} has a balance of {money.unit.show(units)}.")

    trio.run(print_balance)


@_make_payment_command_decorator("claim")
@click.option(
    "--short",
    is_flag=True,
    help="Accept partial payment if the reward pool cannot cover all rewards. All members permanently lose the "
    "unpaid part of their rewards. This option applies only to versions 1 and 2 of the smart contracts. Later "
    "versions divide the remaining funds among the members when the swarm stops.",
)
async def claim_command(money: "Money", *, short: bool) -> str:
    """Claim the rewards that your account has earned.

    Unsettled rounds are settled first, up to 20 per transaction. You pay the gas for this, and every member's share of
    those rounds is credited to that member. Rounds that the reward pool cannot pay in full stay unsettled until the
    pool is funded (`swarmp2p fund`) or the swarm stops. Stakes that were forfeited by a vote are slashed once their
    notice period has ended. The command is safe to run while your peer is running.
    """
    from swarmp2p.money.payments import claim

    paid = await claim(money, short=short)
    if money.by_hand and paid.waiting:  # The calls for the wallet are printed instead of the returned text.
        echo(paid.waiting, err=True)
    notes = f" Settled the rewards of {paid.rounds} round(s) first." if paid.rounds else ""
    notes += "".join(f" Slashed the stake of 0x{slashed_address.hex()}." for slashed_address in paid.slashed)
    notes += f" {paid.waiting}" if paid.waiting else ""
    return f"Paid {money.unit.show(paid.amount)} to 0x{money.account.hex()}.{notes}"


@_make_payment_command_decorator("fund", again=True)
@click.argument("amount", type=options.TOKEN_AMOUNT_TYPE)
async def fund_command(money: "Money", amount: int) -> str:
    """Pay AMOUNT into the pool that funds the members' rewards.

    Anyone can fund the pool. AMOUNT is an integer in the token's smallest unit. After the swarm has stopped, you can
    recover the unspent part with `swarmp2p refund`. The command is safe to run while your peer is running.
    """
    from swarmp2p.money.payments import pay_in

    pool = await pay_in(money, amount)
    return f"Paid {money.unit.show(amount)} into the reward pool, which now holds {money.unit.show(pool)}."


@click.command("meter")
@options.pass_loaded_manifest
@options.peer_home_option
@options.json_output_option
@options.csv_output_option
def meter_command(manifest: "Manifest", home: Path, as_json: bool, csv_file: Path | None) -> None:
    """Show how much each member has contributed.

    For each member, the table counts the updates submitted, the training samples, the model slices recomputed to verify
    an aggregation, the metrics reported, and the bytes served to other members. All figures except bytes served come
    from the blockchain, and sample counts are self-declared. Bytes served are counted from signed download receipts,
    which your peer collects in its home directory. The command is safe to run while that peer is running. No key is
    needed.
    """
    from swarmp2p.money import contribution_metering
    from swarmp2p.money.payments import read_meter

    contributions = trio.run(read_meter, manifest, check_optional_home_directory(home) / DOWNLOAD_RECEIPTS_DB_FILE)
    print_table(
        contributions,
        csv_file,
        as_json,
        csv=contribution_metering.contributions_to_csv,
        body=contribution_metering.contributions_to_json,
        lines=contribution_metering.format_contribution_totals,
    )


@click.command("prove")
@make_transaction_command_decorator(owner=False)
@click.argument("files", nargs=-1, type=options.INPUT_FILE_TYPE)
async def prove_command(call: TransactionCommandContext, files: tuple[Path, ...]) -> None:
    """Submit evidence of misconduct to slash a member's stake.

    Evidence consists of two contradictory messages signed by the same member. A peer that receives such a pair saves it
    in evidence/ in its home directory. Without FILES, all evidence in that directory is submitted to the treasury
    contract.

    An honest member can sign contradictory messages by accident, after restoring an old backup of its journal. Contact
    the member before you submit evidence.
    """
    from swarmp2p.money.payments import prove

    evidence = files or sorted((call.home / EQUIVOCATION_EVIDENCE_FOLDER).glob("*.json"))
    if not evidence:
        echo("No evidence of misconduct was found in the home directory.")
        return

    async def submit_proofs(money: "Money") -> str:
        slashed = await prove(money, evidence)
        lines = [
            f"Slashed the stake of 0x{address.hex()} ({money.unit.show(amount)})."
            for address, amount in slashed.items()
        ]
        return "\n".join(lines) or "No stake was slashed, because the members named in the evidence have no stake left."

    # The treasury shows which stakes an earlier invocation has slashed, so none of that invocation's transactions marks
    # this one as done. The purpose is therefore empty.
    await _run_payment(call, "", submit_proofs, "prove")


@_make_payment_command_decorator("refund")
async def refund_command(money: "Money") -> str:
    """Recover your unspent funds from a stopped swarm's reward pool.

    Unsettled rounds are settled first. Each payout from the pool is charged to all funders in proportion to their share
    of the pool at that time, and you receive the remainder of your share.
    """
    from swarmp2p.money.payments import refund

    return f"Refunded {money.unit.show(await refund(money))} to 0x{money.account.hex()}."


@click.command("rewards")
@options.pass_loaded_manifest
@options.read_only_command_home_option
@options.json_output_option
@options.csv_output_option
def rewards_command(manifest: "Manifest", as_json: bool, csv_file: Path | None) -> None:
    """Show the rewards that each member has earned, and why.

    For each aggregated round, the output shows the total reward, what each included update earned, and which members
    earned nothing and why. It then shows how much each account has earned, claimed, staked and paid into the pool, and
    how much it is owed. Rewards of unsettled rounds are calculated with the contract's own rules. Amounts are in the
    token's smallest unit, and the token's number of decimals is shown with them.

    You need only the manifest, and no key.
    """
    from swarmp2p.money import earnings
    from swarmp2p.money.payments import read_statement

    earnings_report = trio.run(read_statement, manifest)
    print_table(
        earnings_report,
        csv_file,
        as_json,
        csv=earnings.earnings_statement_to_csv,
        body=earnings.earnings_statement_to_json,
        lines=earnings.format_earnings_statement,
    )


@_make_payment_command_decorator("stake", again=True)
@click.argument("amount", type=options.TOKEN_AMOUNT_TYPE)
async def stake_command(money: "Money", amount: int) -> str:
    """Add AMOUNT to your stake (security deposit).

    AMOUNT is an integer in the token's smallest unit. If an invitation requires a stake, `swarmp2p join` deposits it
    automatically. You lose the stake if the members vote to slash it, or if you sign two contradictory results.
    Otherwise, you can recover it with `swarmp2p withdraw`.
    """
    from swarmp2p.money.payments import stake

    total = await stake(money, amount)
    return f"Staked {money.unit.show(amount)}. Your total stake is now {money.unit.show(total)}."


@click.command("token")
@click.argument("name")
@click.argument("symbol")
@click.argument("supply", type=options.TOKEN_AMOUNT_TYPE)
@options.peer_home_option
@options.make_rpc_url_option(required=True, help="RPC URL of a blockchain node. May be repeated.")
@options.allow_duplicate_transaction_option
@options.max_gas_price_option
@options.json_output_option
def token_command(
    name: str,
    symbol: str,
    supply: int,
    home: Path,
    rpc: tuple[str, ...],
    again: bool,
    max_gas_price: float | None,
    as_json: bool,
) -> None:
    """Deploy an ERC-20 token for a swarm's rewards and stakes.

    The key in your home directory receives the entire supply. SUPPLY is an integer in the token's smallest unit, and
    10^18 units equal one SYMBOL. Copy the printed address to the setting `token` in the [rewards] section of the
    swarm's draft configuration.

    This token is meant for testing, or for partners who agree on its value among themselves. A swarm can also use any
    other ERC-20 token.
    """
    from swarmp2p.control.chain.idempotency import IdempotentCommandInvocation
    from swarmp2p.money.payments import new_token

    if not name.strip() or not symbol.strip():
        raise click.UsageError("The token's NAME and SYMBOL must not be empty.")
    key = key_of(home)
    command = IdempotentCommandInvocation(home, f"token {name!r} {symbol!r} {supply}", steps=("deploy",), again=again)
    gas_price_limit = PeerSettings().max_gas_price if max_gas_price is None else max_gas_price
    address = f"0x{trio.run(new_token, rpc, key, name, symbol, supply, command, gas_price_limit).hex()}"
    holder = f"0x{key.address.hex()}"
    body = {"token": address, "holder": holder, "supply": str(supply)}
    print_result(as_json, body, address, f"Minted {supply} units of {symbol} to {holder}.")


@_make_payment_command_decorator("transfer", again=True)
@click.argument("to", type=options.ETHEREUM_ADDRESS_TYPE)
@click.argument("amount", type=options.TOKEN_AMOUNT_TYPE)
async def transfer_command(money: "Money", to: Address, amount: int) -> str:
    """Transfer AMOUNT of the swarm's token to the account TO.

    The tokens are sent from the key in your home directory. AMOUNT is an integer in the token's smallest unit. A new
    member needs tokens to join a swarm that requires a stake. To pay into the reward pool, use `swarmp2p fund` instead.
    """
    from swarmp2p.money.payments import transfer

    balance = await transfer(money, to, amount)
    return (
        f"Transferred {money.unit.show(amount)} to 0x{to.hex()}. Your remaining balance is {money.unit.show(balance)}."
    )


@_make_payment_command_decorator("withdraw")
async def withdraw_command(money: "Money") -> str:
    """Withdraw your stake (security deposit).

    The first run requests the withdrawal, which starts the notice period set in the manifest. Run the command again
    after that period to receive the stake.

    While the swarm is running, you must leave it first (`swarmp2p leave`). If it has stopped, the notice period counts
    from that time, and this command also ends your membership. You then need a new invitation if the swarm is reopened.
    """
    from swarmp2p.money.payments import withdraw

    withdrawal = await withdraw(money)
    if withdrawal.wait_until:
        when = format_utc(withdrawal.wait_until)
        return (
            f"Your stake of {money.unit.show(withdrawal.amount)} is locked until {when}. Run `swarmp2p "
            f"withdraw` again after that time."
        )
    return f"Returned the stake of {money.unit.show(withdrawal.amount)} to 0x{money.account.hex()}."
