"""Limits on the structure of a raw transaction, because the cost of decoding RLP grows faster than its size."""

from rlp.codec import consume_length_prefix
from rlp.exceptions import RLPException

MAX_TRANSACTION_DEPTH = 4
"""The nested lists of the deepest transaction: its fields, the access list, an entry, and that entry's storage keys."""
MAX_TRANSACTION_ITEMS = 4096


def check_transaction_structure(raw: bytes) -> None:
    """Check that a legacy or typed transaction is cheap to decode, by reading only its length prefixes.

    Raises:
        ValueError: If `raw` is not RLP, is nested too deeply, or has too many items.
    """
    position = 1 if raw[:1] < b"\x80" else 0  # The type byte of EIP-2718.
    ends = [len(raw)]
    for _ in range(MAX_TRANSACTION_ITEMS):
        try:
            _, kind, length, start = consume_length_prefix(raw, position)
        except (RLPException, IndexError):
            raise ValueError("an RLP length prefix is missing or invalid") from None
        position = start + length
        if position > ends[-1]:
            raise ValueError("an RLP item is truncated")
        if kind is list:
            if len(ends) > MAX_TRANSACTION_DEPTH:
                raise ValueError(f"its lists are nested deeper than the limit of {MAX_TRANSACTION_DEPTH} levels")
            ends.append(position)
            position = start
        if position == len(raw):
            return
        while position == ends[-1]:
            ends.pop()
    raise ValueError(f"it has more than the limit of {MAX_TRANSACTION_ITEMS:,} RLP items")
