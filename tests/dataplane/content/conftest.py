"""Fixtures that create TLS members and in-memory stores."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from swarmp2p.dataplane.content.exchange import ServerLimits
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.bitswap_web import Memory
from tests.dataplane.content.tls import Join, Member


@pytest.fixture
def join(tmp_path: Path) -> Iterator[Join]:
    members: list[Member] = []

    def make(name: str, **options: ServerLimits) -> Member:
        members.append(Member(name, tmp_path, **options))
        return members[-1]

    yield make
    for member in members:
        member.listener.close()
        member.store.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "swarmp2p-tls"]


@pytest.fixture
def memory() -> Iterator[Memory]:
    """A factory of in-memory stores, which are closed at teardown."""
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(MemoryStore()))
