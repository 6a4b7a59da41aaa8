"""Shared helpers for commands: choosing the account, signing documents, sending transactions and printing results.

A command acts either for the key in the home directory or for an owner whose key is kept elsewhere. Rerunning a command
that was interrupted does not send its transactions twice. Once a command has reported its outcome, an identical one
counts as new.
"""

import json
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click
import trio
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo, echo_file_content
from swarmp2p.cli.swarm_selection import require_existing_home
from swarmp2p.common.files import write_text
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key, keccak256
from swarmp2p.common.json_output import iter_json
from swarmp2p.core.errors import ConfigError, NotAMember

if TYPE_CHECKING:
    from swarmp2p.cli.history_source import ContractReader
    from swarmp2p.control.chain.accounts import Account
    from swarmp2p.control.chain.idempotency import IdempotentCommandInvocation
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.control.terms.signed_document import SignedDocument


def check_optional_home_directory(home: Path) -> Path:
    """Validate and return the path of the peer's state directory, `home`, for a command that also works without one.

    Raises:
        ConfigError: If the user specified the directory and it does not exist. The default directory may be missing.
    """
    is_explicit = click.get_current_context().get_parameter_source("home") is not ParameterSource.DEFAULT
    return require_existing_home(home) if is_explicit else home


def print_result(as_json: bool, body: Any, *lines: str) -> None:
    """Print `body` as JSON if `as_json` is set, and the human-readable `lines` otherwise."""
    print_long_result(as_json, lambda: body, lambda: lines)


def print_long_result(as_json: bool, body: Callable[[], Any], lines: Callable[[], Iterable[str]]) -> None:
    """Print as `print_result` does, but piece by piece. The values of a dictionary from `body` may be iterators."""
    if not as_json:
        for line in lines():
            echo(line)
        return
    value = body()
    is_long = isinstance(value, dict) and any(isinstance(each, Iterator) for each in value.values())
    for piece in iter_json(value) if is_long else [json.dumps(value)]:
        echo(piece, nl=False)
    echo()


def print_table[TableT](
    table: TableT,
    csv_file: Path | None,
    as_json: bool,
    *,
    csv: Callable[[TableT], str | Iterator[str]],
    body: Callable[[TableT], Any],
    lines: Callable[[TableT], Iterable[str]],
) -> None:
    """Output a table as CSV, JSON or text, as selected by the `--csv` and `--json` options.

    Args:
        table: The data to output.
        csv_file: The value of `--csv`. It takes precedence over `as_json`.
        as_json: The value of `--json`.
        csv: Formats `table` as CSV text.
        body: Converts `table` to a JSON-serializable value.
        lines: Formats `table` as human-readable lines.
    """
    if csv_file is not None:
        write_csv(csv(table), csv_file)
    else:
        print_long_result(as_json, partial(body, table), partial(lines, table))


def write_csv(text: str | Iterator[str], file: Path) -> None:
    """Write CSV text to `file`, or to standard output if `file` is `-`.

    Raises:
        ConfigError: If the file cannot be written.
    """
    if str(file) == "-":
        for piece in [text] if isinstance(text, str) else text:
            echo_file_content(piece)
    else:
        write_text(file, text)
        echo(f"Wrote {file}.")


def to_externally_reachable_url(url: str) -> str:
    """Return the URL at which other machines reach a local server.

    The server may listen on a wildcard address such as 0.0.0.0, to which other machines cannot connect.
    """
    from swarmp2p.dataplane.network.addresses import (
        addresses_to_announce,
        format_host_port,
        host_and_port,
        tcp_multiaddr,
    )

    parts = urlsplit(url)
    host, port = host_and_port(addresses_to_announce([tcp_multiaddr(parts.hostname or "", parts.port or 80)])[0])
    return f"{parts.scheme}://{format_host_port(host, port)}"


def format_utc(seconds: int) -> str:
    """Format a Unix timestamp as a date and time in UTC."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))


def resolve_account(home: Path) -> "Account":
    """Return the account that the current command acts for, as selected by `--signer`, `--owner` or the key in `home`.

    Raises:
        ConfigError: If the home has no key, or the external signer has no such account.
        SignerFailed: If the external signer does not respond.
    """
    from swarmp2p.control.chain.accounts import ByHand, SignerProgram

    meta = click.get_current_context().meta
    owner, signer = meta.get("swarmp2p.owner"), meta.get("swarmp2p.signer")
    if signer:
        return SignerProgram.open(signer, owner)
    return key_of(home) if owner is None else ByHand(owner)


@dataclass(frozen=True, slots=True)
class TransactionCommandContext:
    """The context of one invocation of a command that sends transactions to a swarm's contracts."""

    home: Path
    manifest: "Manifest"
    account: "Account"
    again: bool = False
    """Whether `--again` was given, to send a transaction even if an interrupted run of the same command has already
    sent it.
    """

    def make_idempotent_command(self, purpose: str, *details: object) -> "IdempotentCommandInvocation":
        """Build the `IdempotentCommandInvocation` that keeps this invocation's transactions from being sent twice.

        Args:
            purpose: The purpose of the transaction, as `IdempotentCommandInvocation` defines it.
            *details: All values that distinguish this command from others with the same purpose.
        """
        from swarmp2p.control.chain.idempotency import IdempotentCommandInvocation

        description = " ".join([purpose, f"0x{self.manifest.contract.hex()}", *map(str, details)])
        return IdempotentCommandInvocation(self.home, description, purpose, again=self.again)

    def print_outcome(self, purpose: str, *lines: str) -> None:
        """Print the outcome of the command, or the calls that an external wallet still has to send.

        For an account that sends its transactions manually, the calls go to standard output as JSON and the explanation
        goes to standard error.

        Args:
            purpose: A verb phrase that says what the calls achieve, such as "join".
            *lines: The text to print if nothing is left to send manually.
        """
        from swarmp2p.control.admin.wallet_export import build_safe_wallet_tx_batch, describe_contract_call
        from swarmp2p.control.chain.accounts import ByHand

        account = self.account
        if not isinstance(account, ByHand) or not account.calls:
            echo("\n".join(lines))
            return
        echo(
            f"No transaction was sent. To {purpose}, 0x{account.address.hex()} must make these contract calls, in order:",
            err=True,
        )
        for call in account.calls:
            echo(f"  {describe_contract_call(call)}", err=True)
        echo(
            "Import the JSON below into the Safe Transaction Builder. In other wallets, enter its `to`, `value` "
            "and `data` fields.",
            err=True,
        )
        file = build_safe_wallet_tx_batch(account, self.manifest.chain_id, f"{purpose} ({self.manifest.name})")
        echo_file_content(json.dumps(file, indent=2, ensure_ascii=False) + "\n")


def make_transaction_command_decorator(
    *, owner: bool = True, again: bool = False
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Return a decorator that turns an async function into the callback of a command that sends transactions.

    The decorator adds the shared options. The function receives a `TransactionCommandContext`, followed by the command's
    remaining parameters.

    Args:
        owner: Whether to offer `--owner` and `--signer`, so that an owner's account can send the transactions.
        again: Whether to offer `--again`, which sends a new transaction even if an interrupted run has already sent the
            same one.
    """

    def decorate(callback: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @wraps(callback)
        def command(
            manifest: "Manifest", home: Path, max_gas_price: float | None, again: bool = False, **kwargs: Any
        ) -> None:
            tx_context = TransactionCommandContext(
                home, with_max_gas_price(manifest, max_gas_price), resolve_account(home), again
            )
            run_ignoring_already_done_error(partial(callback, tx_context, **kwargs))

        shared_options: list[options.OptionDecorator] = [options.pass_loaded_manifest, options.peer_home_option]
        if owner:
            shared_options.append(options.account_options)
        if again:
            shared_options.append(options.allow_duplicate_transaction_option)
        return options.combine_options(*shared_options, options.max_gas_price_option)(command)

    return decorate


def run_ignoring_already_done_error(function: Callable[[], Awaitable[None]]) -> None:
    """Run a command's async function with trio, and treat it as a success if an earlier run of the command has already
    done its work.
    """
    from swarmp2p.control.chain.idempotency import CommandAlreadyDoneError

    try:
        trio.run(function)
    except CommandAlreadyDoneError as done:
        echo(str(done))


def with_max_gas_price(manifest: "Manifest", max_gas_price: float | None) -> "Manifest":
    """Return the manifest with `max_gas_price` in its local settings, or unchanged if the price is None."""
    if max_gas_price is None:
        return manifest
    return replace(manifest, settings=replace(manifest.settings, max_gas_price=max_gas_price))


async def sign_document[SignableDocumentT: SignedDocument[Any]](
    document: SignableDocumentT, account: "Account", manifest: "Manifest", signature: bytes | None = None
) -> SignableDocumentT:
    """Add the account's signature to an invitation or a vote.

    Args:
        document: The invitation or vote to sign.
        account: The account that signs.
        manifest: The manifest of the swarm.
        signature: A signature that was made elsewhere. It is verified and added instead of a new one.

    Returns:
        The document with the signature. If the account has to sign elsewhere and `signature` is None, the EIP-712 typed
        data are printed and the document is returned unchanged.

    Raises:
        ConfigError: If the document belongs to another swarm, the account is an owner's node key, or `signature` is not
            the account's.
        NotAMember: If the account's signature would not count.
    """
    from swarmp2p.control.chain.idempotency import open_verified_contract_client

    require_document_of_swarm(document, manifest)
    async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
        return await sign_document_for_contract(contract, document, account, manifest, signature)


def require_document_of_swarm(document: "SignedDocument[Any]", manifest: "Manifest") -> None:
    """Raise `ConfigError` if an invitation or a vote belongs to another swarm."""
    if (document.chain_id, document.contract) != (manifest.chain_id, manifest.contract):
        raise ConfigError(
            "The ballot or invitation belongs to a different swarm.", "Pass the swarm.toml of that swarm."
        )


async def sign_document_for_contract[SignableDocumentT: SignedDocument[Any]](
    contract: "ContractReader",
    document: SignableDocumentT,
    account: "Account",
    manifest: "Manifest",
    signature: bytes | None = None,
) -> SignableDocumentT:
    """Sign like `sign_document`, with an open contract of the document's swarm. A `signature` needs the blockchain."""
    from swarmp2p.control.chain.accounts import SignerProgram, verify_wallet_signature
    from swarmp2p.control.chain.contract import SwarmContract
    from swarmp2p.control.terms.invitation import Invitation
    from swarmp2p.core.eip712 import Domain, domain_separator, signing_digest, to_eip712_typed_data

    address = f"0x{account.address.hex()}"
    owner = await contract.owner_of(account.address)
    if owner != account.address:
        raise ConfigError(
            f"The key {address} may only train on behalf of the account 0x{owner.hex()}, and cannot sign "
            f"invitations or votes.",
            "Pass --home with the directory that holds the account's key, or use --signer or --owner.",
        )
    view = await contract.state()
    is_inviting_founder = isinstance(document, Invitation) and account.address in manifest.founders
    if view.owned_by(account.address) is None and not is_inviting_founder:
        raise NotAMember(
            f"{address} is not a member of this swarm, so its signature would not count.",
            "Pass --home with a member's home directory, or use --signer or --owner.",
        )
    domain = Domain(manifest.chain_id, manifest.contract, view.salt)
    digest = signing_digest(document.body, domain_separator(domain, keccak256), keccak256)
    if signature is not None:
        assert isinstance(contract, SwarmContract)
        signature = await verify_wallet_signature(contract.rpc, account.address, digest, signature)
        if signature is None:
            raise ConfigError(
                f"--signature is not a valid signature by {address} for this ballot or invitation.",
                "Run the command without --signature to print the EIP-712 typed data, and sign that data "
                "with the account named by --owner.",
            )
    elif isinstance(account, Key):
        signature = account.sign(digest)
    elif isinstance(account, SignerProgram):
        signature = await account.sign_message(document.body, domain)
    if signature is None:
        echo(
            f"Sign the following EIP-712 typed data with the account {address}. Its hash is 0x{digest.hex()}.", err=True
        )
        echo(json.dumps(to_eip712_typed_data(document.body, domain), indent=2))
        return document
    return document.with_signatures([signature])
