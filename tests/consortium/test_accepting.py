"""A partner signs what it was shown, whatever the inviter says afterwards. The inviter's desk is the real one, without a
port, and its answers are altered on their way."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from swarmp2p import ConfigError
from swarmp2p.admin.founding import complete, deploy_swarm
from swarmp2p.chain.contract import SwarmContract
from swarmp2p.chain.rpc import RpcClient
from swarmp2p.cli.trying import new_command
from swarmp2p.consortium import accepting
from swarmp2p.consortium.changes import Programs
from swarmp2p.consortium.desk import STEP, Desk, Issued, Tickets
from swarmp2p.consortium.ticket import Ticket, proof, today
from swarmp2p.folder import Folder
from swarmp2p.home import Home, key_of
from swarmp2p.identity import Key
from swarmp2p.merge.tensors import write_weights
from swarmp2p.program.trying import Running, draft_in, stand_in
from swarmp2p.terms.invitation import Invitation
from swarmp2p.terms.manifest import Manifest
from swarmp2p.terms.manifest_file import load_manifest
from swarmp2p.terms.paper_box import PaperBox
from swarmp2p.terms.program import Program

Offer = dict[str, Any]


class Inviter:
    """Founds the swarm as soon as its partner has agreed."""

    def __init__(self, place: Path, home: Home, rpc: str) -> None:
        self.folder, self.home, self._rpc = Folder(place), home, rpc
        self._model = place / "first_model.safetensors"
        write_weights({"weight": np.zeros(3)}, self._model)
        Programs(home.path).keep(Program.read(place / "program"))
        draft = replace(draft_in(self.folder, [home.key.address, stand_in(1)]), rpc=(rpc,))
        self.desk = Desk(self.folder, home.path, home.key, complete(draft, self._model), print, ["sued"])
        self.issued = Tickets(home.path).put(Issued("sued", 365.0, 1000))
        self.ticket = self.issued.ticket("heart", home.key, [("127.0.0.1", 1)])
        self.alter: Callable[[Offer], None] = lambda offer: None
        self.asked = list[str]()
        self._founded: Manifest | None = None

    async def answer(self, who: bytes, target: bytes, asked: dict[str, Any]) -> bytes:
        if self._founded is None and all(agreements := [*self.desk.agreements().values()]):
            self._founded = (await deploy_swarm(self.desk.draft(), self.home, self._model, agreements)).manifest
        async with RpcClient([self._rpc]) as rpc:
            if self._founded is not None:
                self.desk.founded(
                    self._founded, SwarmContract(rpc, self._founded.contract, self.home.key.secret), rpc.now
                )
            shown = asked | {"proof": proof(self.ticket.secret, who)}
            status, _, body = await self.desk.answer(who, target, json.dumps(shown).encode())
        assert status == 200, body
        if target != STEP:
            return body
        offer = json.loads(body)
        self.alter(offer)
        return json.dumps(offer).encode()

    def accept(self, place: Path) -> Manifest:
        folder = accepting.folder_for(self.ticket, place)
        return accepting.accept(
            Running(folder, folder / "me"), self.ticket, (self._rpc,), accepting.Person(print, self.asked.append)
        )

    def signatures(self) -> list[int]:
        return [len(paper.signatures) for paper in PaperBox(self.home.papers).papers().values()]


@pytest.fixture
def inviter(tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Inviter]:
    new_command.main([str(tmp_path / "heart"), "--for", "numpy"], standalone_mode=False)
    with ExitStack() as stack:
        one = Inviter(tmp_path / "heart", stack.enter_context(Home.open(tmp_path / "heart/me")), chain_url)

        async def ask(_: object, target: bytes, **asked: Any) -> bytes:
            return await one.answer(key_of(tmp_path / "sued/me").address, target, asked)

        monkeypatch.setattr(accepting._Inviter, "ask", ask)
        monkeypatch.setattr(accepting, "require_fit", lambda *_: None)  # interop/ runs programs
        monkeypatch.setattr(accepting, "SOON", 0.0)
        yield one


def in_terms(old: str, new: str, when: Callable[[], object] = lambda: True) -> Callable[[Offer], None]:
    def alter(offer: Offer) -> None:
        assert old in offer["terms"]
        offer["terms"] = offer["terms"].replace(old, new) if when() else offer["terms"]

    return alter


def test_what_is_each_members_own_is_not_the_inviters_to_say(inviter: Inviter, tmp_path: Path) -> None:
    inviter.alter = in_terms("# sign_invitations = 0", "sign_invitations = 1000")
    inviter.accept(tmp_path / "sued")
    assert load_manifest(tmp_path / "sued/swarm.toml").knobs.sign_invitations == 0
    assert (len(inviter.asked), inviter.signatures()) == (1, [2, 2])


def test_other_terms_after_the_yes_are_not_signed(inviter: Inviter, tmp_path: Path) -> None:
    inviter.alter = in_terms("max_rounds = 20", "max_rounds = 2000", lambda: inviter.asked)
    with pytest.raises(ConfigError, match="have changed since they were shown"):
        inviter.accept(tmp_path / "sued")
    assert Tickets(inviter.home.path).all()["sued"].agreement is None


@pytest.mark.parametrize(
    "other", [{"invitee": bytes(19) + b"\7"}, {"max_weight": 10**6}, {"expires": 2**39}, {"term": 1}]
)
def test_no_other_invitation_is_signed(inviter: Inviter, tmp_path: Path, other: dict[str, Any]) -> None:
    def alter(offer: Offer) -> None:
        for text in offer["invitations"][:1]:
            paper = Invitation.from_json(text)
            offer["invitations"].append(replace(paper, body=replace(paper.body, **other), signatures=()).to_json())

    inviter.alter = alter
    with pytest.raises(ConfigError, match="is not what was shown here"):
        inviter.accept(tmp_path / "sued")
    assert inviter.signatures() == [1, 1]


def test_no_file_goes_where_the_inviter_says(inviter: Inviter, tmp_path: Path) -> None:
    def alter(offer: Offer) -> None:
        offer["files"] |= {name: [1, ""] for name in ("../escaped", "me/key", "purpose./../../escaped")}
        offer["terms"] = offer["terms"].replace('folder = "program"', 'folder = "me"')

    inviter.alter = alter
    assert inviter.accept(tmp_path / "sued").program == Program.read(tmp_path / "heart/program").cid
    assert not (tmp_path / "escaped").exists()


async def test_a_ticket_is_its_first_holders_until_its_last_day(inviter: Inviter) -> None:
    first, second = Key.generate().address, Key.generate().address

    async def shown(who: bytes, made_for: bytes) -> tuple[int, str]:
        asked = {"proof": proof(inviter.ticket.secret, made_for), "yes": False, "agreement": None, "invitations": []}
        status, _, body = await inviter.desk.answer(who, STEP, json.dumps(asked).encode())
        return status, "" if status == 200 else json.loads(body)[0]

    assert await shown(second, first) == (403, "This ticket is not known there, or was taken back.")
    assert await shown(first, first) == (200, "")
    assert await shown(second, second) == (403, "This ticket was used by another key.")
    assert (await inviter.desk.answer(first, STEP, b"[]"))[0] == 400
    tickets = Tickets(inviter.home.path)
    tickets.put(replace(tickets.all()["sued"], last_day=today() - 1))
    assert await shown(first, first) == (403, "This ticket is past its last day.")


def test_no_folder_of_something_else_is_taken(inviter: Inviter, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is the folder of something else"):
        accepting.folder_for(inviter.ticket, inviter.folder.path)
    accepting.folder_for(inviter.ticket, tmp_path / "sued")
    another = Ticket("heart", bytes(16), Key.generate().public, today(), inviter.ticket.places)
    with pytest.raises(ConfigError, match="is the folder of something else"):
        accepting.folder_for(another, tmp_path / "sued")
