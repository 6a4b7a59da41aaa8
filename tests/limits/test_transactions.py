"""Raw transactions that would be expensive to decode are refused first."""

from contextlib import closing, suppress

import pytest
import rlp
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.control.chain.accounts import decode_transaction
from swarmp2p.control.chain.transaction_limits import MAX_TRANSACTION_ITEMS, check_transaction_structure
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from tests.control.devchain.sender import OWNER


@pytest.fixture
def chain(tmp_path):
    with closing(EmbeddedChain(tmp_path)) as opened:
        yield opened


def nested_lists(depth):
    encoded = b""
    for _ in range(depth):
        encoded = rlp.codec.length_prefix(len(encoded), 0xC0) + encoded
    return encoded


@pytest.mark.parametrize("type_byte", [b"", b"\x01", b"\x02"])
@pytest.mark.parametrize(
    ("payload", "problem"),
    [
        pytest.param(nested_lists(5), "nested deeper", id="deep"),
        pytest.param(nested_lists(12_000), "nested deeper", id="very deep"),
        pytest.param(rlp.encode([b""] * MAX_TRANSACTION_ITEMS), "RLP items", id="wide"),
        pytest.param(b"\xc1" + nested_lists(3), "truncated", id="longer than its list"),
    ],
)
def test_a_nested_or_wide_transaction_is_refused_without_decoding_it(chain, monkeypatch, type_byte, payload, problem):
    raw = type_byte + payload
    monkeypatch.setattr(rlp, "decode", lambda *args, **kwargs: pytest.fail("The transaction was decoded."))
    assert chain.recover_sender(raw) is None
    assert problem in str(chain.send([raw])[0])
    with pytest.raises(ValueError, match=problem):
        decode_transaction(raw)


def test_a_transaction_with_an_access_list_is_mined(chain):
    chain.fund(bytes.fromhex(OWNER.address[2:]))
    fields = {"nonce": 0, "to": OWNER.address, "gas": 10**6, "chainId": chain.chain_id, "data": nested_lists(100)}
    fields |= {"accessList": 2 * [{"address": OWNER.address, "storageKeys": 100 * ["0x" + "11" * 32]}]}
    signed = OWNER.sign_transaction(fields | {"maxFeePerGas": 10**10, "maxPriorityFeePerGas": 0})
    assert chain.send([bytes(signed.raw_transaction)]) == [signed.hash]


@given(st.binary())
def test_arbitrary_bytes_raise_only_value_errors(raw):
    with suppress(ValueError):
        check_transaction_structure(raw)
