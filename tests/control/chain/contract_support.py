"""Helpers that `test_contract.py` shares with other tests."""

from typing import Any

from swarmp2p.control.chain.abi_codec import load_compiled_contract


def _words(values: Any) -> bytes:
    return b"".join(int(value).to_bytes(32, "big") for value in values)


def empty_state(count: int = 0) -> bytes:
    """An output of state() in which everything is 0, that says to have so many members and has none."""
    state = next(entry for entry in load_compiled_contract().entries if entry.get("name") == "state")
    names = [entry["name"] for entry in state["outputs"][0]["components"]]
    words = [32] + [0] * len(names)
    words[1 + names.index("members")] = len(names) * 32
    return _words([*words, count])
