"""Fixtures for the project folder in which the mistakes are made."""

from collections.abc import Iterator

import pytest

from tests.mistakes.place import Place
from tests.mistakes.wrong_servers import wrong_servers


@pytest.fixture(scope="session")
def prepared(tmp_path_factory: pytest.TempPathFactory, chain_url: str) -> Iterator[Place]:
    """Shared by all tests, because no mistake may change it."""
    with wrong_servers() as servers:
        yield Place.prepare(tmp_path_factory.mktemp("place"), chain_url, servers)


@pytest.fixture
def place(prepared: Place, monkeypatch: pytest.MonkeyPatch) -> Place:
    """The prepared folder, isolated from the user's environment variables."""
    for name in ("SWARMP2P_RPC", "SWARMP2P_HOME", "SWARMP2P_PASSWORD", "SWARMP2P_SIGNER"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(prepared.folder)
    prepared.patch = monkeypatch
    return prepared
