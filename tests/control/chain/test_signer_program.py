"""Requests to an external signer, and validation of its responses."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p import timeouts
from swarmp2p.common.identity import Key, keccak256, recover_address
from swarmp2p.control.chain.accounts import SignerProgram, Transaction, decode_transaction
from swarmp2p.control.chain.fees import GasFeeOffer
from swarmp2p.core.eip712 import Domain, domain_separator, signing_digest
from swarmp2p.core.errors import ConfigError, SignerFailed
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, VoteKind
from tests.control.chain import signer

pytestmark = pytest.mark.integration

PROGRAM = f"{sys.executable} {Path(signer.__file__)}"
KEY = Key.from_seed("in hardware")
DOMAIN = Domain(1337, b"\xc0" * 20, b"\x05" * 32)
VOTE = Vote(VoteKind.STOP, NO_ADDRESS, 0, 3, 1_900_000_000)


async def test_external_signer_signs_messages_and_transactions() -> None:
    account = SignerProgram.open(f"{PROGRAM} 'in hardware' greets")
    assert account.address == KEY.address
    signature = await account.sign_message(VOTE, DOMAIN)
    assert (
        recover_address(signing_digest(VOTE, domain_separator(DOMAIN, keccak256), keccak256), signature) == KEY.address
    )
    for fees in (GasFeeOffer(7), GasFeeOffer(None, 9, 2)):
        transaction = Transaction(4, b"\x01" * 20, b"\x02\x03", 50_000, fees)
        assert decode_transaction(await account.sign_transaction(transaction, 1337)) == transaction


def test_signer_output_before_the_response_is_tolerated() -> None:
    assert SignerProgram.open(f"{PROGRAM} 'in hardware' greets").address == KEY.address


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("refuses", "rejected eth_signTypedData: denied on the device. Run the command again and approve the request"),
        ("talks", "to eth_signTypedData: expected a JSON object (the signer exited with code 0)"),
        ("empty", "to eth_signTypedData: expected a signature by 0x"),
        ("other", "to eth_signTypedData: expected a signature by 0x"),
    ],
)
async def test_response_without_a_valid_signature_is_rejected(fault: str, message: str) -> None:
    account = SignerProgram.open(f"{PROGRAM} 'in hardware' {fault}")
    with pytest.raises(SignerFailed) as caught:
        await account.sign_message(VOTE, DOMAIN)
    assert message in str(caught.value)


async def test_signer_with_the_wrong_key_fails() -> None:
    account = replace(SignerProgram.open(f"{PROGRAM} other"), address=KEY.address)
    with pytest.raises(SignerFailed, match="exited with code 1"):  # the signer exits when asked for an unknown account
        await account.sign_message(VOTE, DOMAIN)


def test_signer_account_must_be_unique_or_selected() -> None:
    two = f"{PROGRAM} 'in hardware' two"
    with pytest.raises(ConfigError, match=r"automatically\. Available accounts: 0x.*Select an account with --owner"):
        SignerProgram.open(two)
    assert SignerProgram.open(two, b"\x77" * 20).address == b"\x77" * 20
    with pytest.raises(ConfigError, match="does not have the account 0x78"):
        SignerProgram.open(two, b"\x78" * 20)
    with pytest.raises(ConfigError, match=r"automatically\. Available accounts: none"):
        SignerProgram.open(f"{PROGRAM} 'in hardware' nobody")


def test_missing_failing_or_hanging_signer_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    for command in ("no-such-program", "'", ""):
        with pytest.raises(
            ConfigError, match=r"Cannot start the external signer .*: .* Check --signer or SWARMP2P_SIGNER"
        ):
            SignerProgram.open(command)
    with pytest.raises(SignerFailed, match="exited with code 1"):
        SignerProgram.open("false")
    monkeypatch.setattr(timeouts, "SIGNER", 0.1)
    with pytest.raises(
        SignerFailed,
        match=r"did not respond to eth_accounts within 0.1 seconds\. Check whether the signing device is waiting",
    ):
        SignerProgram.open("sleep 60")
