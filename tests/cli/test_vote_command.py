"""The contract calls that `swarmp2p vote send` makes, and their order."""

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from swarmp2p.cli import cli
from swarmp2p.common.home import CONTENT_STORE_FOLDER, KEY_FILE
from swarmp2p.common.identity import save_key
from swarmp2p.control.chain import idempotency
from swarmp2p.control.terms.ballot import Ballot
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import BallotRefused, TransactionFailed
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, Phase, VoteKind
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from tests.control.terms.ballot_support import CONTRACT, DOMAIN, KEYS, view
from tests.core.builders import CONFIG


@dataclass
class FakeContract:
    """Records its calls. Members 2, 3 and 4 are ACTIVE but have expired."""

    refuses: bool = False
    genesis: bytes = CONFIG.genesis
    said: list[Any] = field(default_factory=list)
    now = staticmethod(time.time)

    async def state(self) -> View:
        expired = [replace(each, expires=1) for each in view().members[2:]]
        alive = [replace(each, expires=2**40 - 1) for each in view().members[:2]]
        return replace(view(range(5)), phase=Phase.STOPPED, members=(*alive, *expired), active=0b11111)

    async def config(self) -> Config:
        return replace(CONFIG, f=1, genesis=self.genesis)

    async def domain(self) -> bytes:
        return DOMAIN

    async def advance(self, idle: Sequence[int] = ()) -> None:
        self.said.append(list(idle))
        if self.refuses:
            raise TransactionFailed("The contract rejected the call: NothingDue.", error="NothingDue")

    async def execute(self, vote: Vote, signatures: Sequence[bytes]) -> None:
        self.said.append((vote, len(signatures)))


def send(
    vote: Vote, signers: Sequence[int], contract: FakeContract, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> Result:
    """Run `swarmp2p vote send` on a ballot signed by `signers`, with `folder` as the home."""

    @asynccontextmanager
    async def open_contract(*_: object) -> AsyncIterator[Any]:
        yield contract, SimpleNamespace(chain_id=31415, contract=CONTRACT, rewards=None)

    monkeypatch.setattr(idempotency, "open_verified_contract_client", open_contract)
    if not (folder / KEY_FILE).exists():
        save_key(KEYS[0], folder / KEY_FILE)
    paper = Ballot(31415, CONTRACT, vote)
    for each in signers:
        paper = paper.signed(KEYS[each], DOMAIN)
    paper.save(folder / "ballot.json")
    (folder / "swarm.toml").touch()
    arguments = ["vote", "send", folder / "swarm.toml", folder / "ballot.json", "--home", folder]
    return CliRunner().invoke(cli, [str(each) for each in arguments])


@pytest.mark.parametrize(("signers", "refuses"), [((0, 1), False), ((0, 1), True), ((0,), False)])
def test_a_stopped_swarm_is_reopened_although_most_have_expired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signers: Sequence[int], refuses: bool
) -> None:
    contract, vote = FakeContract(refuses), Vote(VoteKind.REOPEN, NO_ADDRESS, 99, 3, 2**40 - 1)
    result = send(vote, signers, contract, tmp_path, monkeypatch)
    if len(signers) == 1:
        assert isinstance(result.exception, BallotRefused)
        assert contract.said == [], "nothing is spent on what would fail all the same"
    else:
        assert result.exception is None
        assert contract.said == [[2, 3, 4], (vote, 2)]


def test_rollback_requires_the_target_model_in_the_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The swarm could not continue from a model that no member has."""
    vote = Vote(VoteKind.ROLLBACK, NO_ADDRESS, 0, 3, 2**40 - 1)
    store = EmbeddedStore(tmp_path / CONTENT_STORE_FOLDER)
    for name, held in (("another", False), ("genesis", True)):
        (tmp_path / name).write_text(name)
        store.put(tmp_path / name)
        contract = FakeContract(genesis=sha256(b"genesis").digest())
        result = send(vote, (0, 1), contract, tmp_path, monkeypatch)
        if held:
            assert result.exception is None
            assert (vote, 2) in contract.said
        else:
            assert isinstance(result.exception, BallotRefused)
            assert "Cannot roll back to round 0, because its model is not stored" in str(result.exception)
            assert contract.said == []
    store.close()
