"""A sample ticket, and a founder with the real ticket server but without a port, whose answers a test can alter."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import trio

from swarmp2p import ConfigError
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.control.admin.founding import complete_draft_manifest, deploy_swarm
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.document_store import BallotAndInvitationStore
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.peer.hosting.hosted_member import MemberSetup
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, ticket_possession_hmac
from swarmp2p.peer.hosting.joining import read_unused_ticket, redeem_ticket
from swarmp2p.peer.hosting.ticket_server import MEMBERSHIP_OFFER_ROUTE
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from swarmp2p.peer.options import PeerOptions
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.founding import accept as accepting
from swarmp2p.project.founding.partner_ticket_server import PartnerTicketServer
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    load_project_draft_manifest,
    placeholder_founder_address,
)

Offer = dict[str, Any]

INVITER = Key.from_seed("inviter")
TICKET = InvitationTicket(
    "herz-2", bytes(range(16)), INVITER.public, 21_000, (("node.example", 443), ("2001:db8::1", 4001))
)


class Declined(ConfigError):
    """The reviewer answered no."""


def _decline(question: str) -> None:
    raise Declined(question)


def declining(say: Callable[[str], None] = print) -> ApprovalPrompter:
    return ApprovalPrompter(say, _decline)


def approving(code: str | None = None, say: Callable[[str], None] = print) -> ApprovalPrompter:
    """Answer as `--yes` or `--yes CODE` does."""
    return ApprovalPrompter(say, lambda _: None, unattended=True, code=code)


def code_in(review: Path) -> str:
    return review.read_text().split("`")[1]


class Inviter:
    """Founds the swarm as soon as its partner has agreed."""

    def __init__(self, place: Path, home: Home, rpc: str) -> None:
        self.folder, self.home, self._rpc = ProjectDir(place), home, rpc
        self._model = place / "first_model.safetensors"
        write_weights({"weight": np.zeros(3)}, self._model)
        self.reopen()
        self.issued = TicketStore(home.path).put(IssuedInvitationTicket("sued", 365.0, 1000))
        self.ticket = self.issued.ticket("heart", home.key, [("127.0.0.1", 1)])
        self.alter: Callable[[Offer], None] = lambda offer: None
        self.asked = list[str]()
        self._founded: Manifest | None = None

    def reopen(self, partners: tuple[str, ...] = ("sued",)) -> None:
        """Read the folder again, as `swarmp2p open` does."""
        TrainingScriptStore(self.home.path).keep(TrainingScriptBundle.read(self.folder / "program"))
        founders = [self.home.key.address, *map(placeholder_founder_address, range(1, len(partners) + 1))]
        draft = complete_draft_manifest(
            replace(load_project_draft_manifest(self.folder, founders), rpc=(self._rpc,)), self._model
        )
        self.desk = PartnerTicketServer(self.folder, self.home.path, self.home.key, draft, print, partners)

    async def answer(self, who: bytes, target: bytes, asked: dict[str, Any]) -> bytes:
        draft = self.desk.current_draft()
        agreements = [*self.desk.read_agreements(draft).values()]
        if self._founded is None and len(agreements) == len(draft.founders) - 1:
            self._founded = (await deploy_swarm(draft, self.home, self._model, agreements)).manifest
        async with RpcClient([self._rpc]) as rpc:
            if self._founded is not None:
                self.desk.set_founded(
                    self._founded, SwarmContract(rpc, self._founded.contract, self.home.key.secret), rpc.now
                )
            shown = asked | {"revision": 1, "proof": ticket_possession_hmac(self.ticket.secret, who)}
            status, _, body = await self.desk.answer(who, target, json.dumps(shown).encode())
        assert status == 200, body
        if target != MEMBERSHIP_OFFER_ROUTE:
            return body
        offer = json.loads(body)
        self.alter(offer)
        return json.dumps(offer).encode()

    def accept(
        self, place: Path, reviewer: ApprovalPrompter | None = None, *, sandboxed: bool = True, **options: Any
    ) -> Manifest:
        folder = accepting.prepare_project_dir(self.ticket, place)
        running, reviewer = (
            TrainingScriptRunner(folder, folder / "me", sandboxed),
            reviewer or ApprovalPrompter(print, self.asked.append),
        )
        return accepting.review_and_join_swarm(running, self.ticket, (self._rpc,), reviewer, **options)

    def has_agreement(self) -> bool:
        return TicketStore(self.home.path).all()["sued"].agreement is not None

    def signatures(self) -> list[int]:
        return [len(paper.signatures) for paper in BallotAndInvitationStore(self.home.papers).documents().values()]


def redeem_ticket_file(file, manifest, home, weights):
    """Do what `SwarmPeer.join` does before it opens a peer with these weights, and return the invitation's path."""
    learner = SimpleNamespace(train=id, evaluate=id, set_weights=id, get_weights=lambda: weights, weight=1)
    if ticket := read_unused_ticket(file, manifest, home):
        trio.run(redeem_ticket, ticket, MemberSetup(PeerOptions(learner=learner, home=home), manifest, print))
    return home / "invitation.json"
