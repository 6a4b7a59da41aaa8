"""A partner signs only what it reviewed, whatever the inviter sends afterwards.

The tests call the real ticket server without a port, and alter its responses.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from swarmp2p import ConfigError
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, current_unix_day, ticket_possession_hmac
from swarmp2p.peer.hosting.ticket_server import MEMBERSHIP_OFFER_ROUTE
from swarmp2p.peer.hosting.ticket_store import TicketStore
from swarmp2p.project.founding import accept
from tests.project.inviter import Inviter, Offer

pytestmark = pytest.mark.integration


def replace_in_terms(old: str, new: str, when: Callable[[], object] = lambda: True) -> Callable[[Offer], None]:
    def alter(offer: Offer) -> None:
        assert old in offer["terms"]
        offer["terms"] = offer["terms"].replace(old, new) if when() else offer["terms"]

    return alter


def test_inviter_cannot_set_a_partners_local_settings(inviter: Inviter, tmp_path: Path) -> None:
    inviter.alter = replace_in_terms("# sign_invitations = 0", "sign_invitations = 1000")
    inviter.accept(tmp_path / "sued")
    assert load_manifest(tmp_path / "sued/swarm.toml").settings.sign_invitations == 0
    assert (len(inviter.asked), inviter.signatures()) == (1, [2, 2])


def test_terms_changed_after_approval_are_not_signed(inviter: Inviter, tmp_path: Path) -> None:
    inviter.alter = replace_in_terms("max_rounds = 20", "max_rounds = 2000", lambda: inviter.asked)
    with pytest.raises(ConfigError, match=r"has changed since it was last shown|have changed since you reviewed them"):
        inviter.accept(tmp_path / "sued")
    assert TicketStore(inviter.home.path).all()["sued"].agreement is None


@pytest.mark.parametrize(
    "other", [{"invitee": bytes(19) + b"\7"}, {"max_weight": 10**6}, {"expires": 2**39}, {"term": 1}]
)
@pytest.mark.enforces("aggregation weight is capped")
def test_invitation_that_differs_from_the_review_is_not_signed(
    inviter: Inviter, tmp_path: Path, other: dict[str, Any]
) -> None:
    def alter(offer: Offer) -> None:
        for text in offer["invitations"][:1]:
            paper = Invitation.from_json(text)
            offer["invitations"].append(replace(paper, body=replace(paper.body, **other), signatures=()).to_json())

    inviter.alter = alter
    with pytest.raises(ConfigError, match="does not match the swarm settings that you reviewed"):
        inviter.accept(tmp_path / "sued")
    assert inviter.signatures() == [1, 1]


def test_inviter_cannot_choose_where_files_are_written(inviter: Inviter, tmp_path: Path) -> None:
    def alter(offer: Offer) -> None:
        offer["files"] |= {name: [1, ""] for name in ("../escaped", "me/key", "purpose./../../escaped")}
        offer["terms"] = offer["terms"].replace('folder = "program"', 'folder = "me"')

    inviter.alter = alter
    assert inviter.accept(tmp_path / "sued").program == TrainingScriptBundle.read(tmp_path / "heart/program").cid
    assert not (tmp_path / "escaped").exists()


async def test_ticket_is_bound_to_its_first_holder_and_expires(inviter: Inviter) -> None:
    first, second = Key.generate().address, Key.generate().address

    async def shown(who: bytes, made_for: bytes) -> tuple[int, str]:
        asked = {
            "revision": 1,
            "proof": ticket_possession_hmac(inviter.ticket.secret, made_for),
            "yes": False,
            "agreement": None,
            "invitations": [],
        }
        status, _, body = await inviter.desk.answer(who, MEMBERSHIP_OFFER_ROUTE, json.dumps(asked).encode())
        return status, "" if status == 200 else json.loads(body)[0]

    assert await shown(second, first) == (403, "This invitation ticket is unknown to the inviter or has been revoked.")
    assert await shown(first, first) == (200, "")
    assert await shown(second, second) == (403, "This invitation ticket has already been used with a different key.")
    assert (await inviter.desk.answer(first, MEMBERSHIP_OFFER_ROUTE, b"[]"))[0] == 400
    tickets = TicketStore(inviter.home.path)
    tickets.put(replace(tickets.all()["sued"], last_day=current_unix_day() - 1))
    assert await shown(first, first) == (403, "This invitation ticket has expired.")


def test_folder_of_another_project_is_rejected(inviter: Inviter, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="already contains files of another swarm or project"):
        accept.prepare_project_dir(inviter.ticket, inviter.folder.path)
    accept.prepare_project_dir(inviter.ticket, tmp_path / "sued")
    another = InvitationTicket("heart", bytes(16), Key.generate().public, current_unix_day(), inviter.ticket.endpoints)
    with pytest.raises(ConfigError, match="already contains files of another swarm or project"):
        accept.prepare_project_dir(another, tmp_path / "sued")
