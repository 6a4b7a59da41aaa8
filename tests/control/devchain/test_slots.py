"""A contract's storage is read from its trie as py-evm's own reader does."""

import random

import pytest
from trie import HexaryTrie

from swarmp2p.control.devchain.embedded.interpreter import trie_lookup


@pytest.mark.integration
@pytest.mark.parametrize("length", [2, 32])
@pytest.mark.parametrize("count", [1, 2, 300])
def test_trie_lookup_matches_py_evm(count: int, length: int) -> None:
    random_ = random.Random(count)
    nodes: dict[bytes, bytes] = {}
    trie = HexaryTrie(nodes)
    keys = [random_.randbytes(length) for _ in range(count)]
    for key in keys:
        trie[key] = random_.randbytes(random_.randrange(1, 33))
    near = [bytes([*key[:-1], key[-1] ^ 1]) for key in keys]
    for key in keys + near + [random_.randbytes(length) for _ in range(300)]:
        assert trie_lookup(nodes, trie.root_hash, key.hex()) == trie[key]
    assert all(trie[key] for key in keys)
