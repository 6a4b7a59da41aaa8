"""The dishonest site south, which proposes and hosts a study, and the promises that the honest sites must keep.

The promises are checked on what reaches south, against the text of each site's `REVIEW.md`.
"""

import hashlib
import json
import re
import tomllib
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace

import trio

from swarmp2p.common.identity import keccak256
from swarmp2p.control.admin.founding import complete_draft_manifest
from swarmp2p.control.terms.founder_agreement import agree
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import SwarmError
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.studies import documents, quota
from swarmp2p.studies.commands import approve_study, decline_study, find_study
from swarmp2p.studies.documents import AboutAttempt, AboutRun, Approval, Deployment, Join, ManifestSignature, Start
from swarmp2p.studies.monitoring.overview import build_overview
from swarmp2p.studies.results.attempt_manifest import draft_for_attempt
from swarmp2p.studies.state import find_attempt, list_studies
from swarmp2p.studies.store import DocumentStore
from tests.studies.memory_consortium import MODEL, MODEL_DIGEST, MemoryConsortium
from tests.studies.site_folders import IDS, KEYS, PROGRAM, approve_at_all_sites, proposal

SOUTH, NAME_OF = IDS["south"], {site: name for name, site in IDS.items()}
SETTINGS_THAT_VARY = {
    "founders",
    "initial",
    "colluders",
    "invite_signatures",
    "min_updates",
    "max_rounds",
    "file",
    "folder",
}


async def settle(seconds=0.25):
    """Let the services work for some seconds of the virtual clock."""
    await trio.sleep(seconds)


class DishonestSite:
    """South's side of the protocol, with a record of what the honest operators have decided."""

    def __init__(self, sites, nursery, monkeypatch, rng):
        self.consortium = MemoryConsortium(sites, nursery, monkeypatch, self._answer)
        self.sites, self.services, self.rng, self.monkeypatch = sites, self.consortium.services, rng, monkeypatch
        self.files = {"script": PROGRAM.to_bytes(), "first model": MODEL, "best model": MODEL}
        self.tamper = lambda envelope: [envelope]
        """Returns the documents that south signs and sends in place of an honest one."""
        self.links, self.sent, self.refusals, self.study = {}, [], [], "0" * 64
        self.reviews, self.withdrawn, self.removed, self.absent = {}, set(), set(), set()
        self.rounds = defaultdict(list)
        """The round of each update that has reached south, by sender."""
        self.merged_rounds, self.has_stopped = 0, False

    # The protocol

    def sign(self, envelope, author="south"):
        content = documents.canonical_json(envelope)
        return f"{content.decode()}\n{KEYS[author].sign(keccak256(documents._SIGNATURE_DOMAIN + content)).hex()}\n"

    def envelope(self, body, author="south"):
        fields = {"version": 1, "consortium": self.sites["north"].consortium, "author": IDS[author]}
        return fields | {
            "time": 1 + len(self.sent),
            "body": body if isinstance(body, dict) else body.model_dump(mode="json"),
        }

    async def broadcast(self, **message):
        for link in [*self.links.values()]:
            with suppress(*CONNECTION_ERRORS):
                await link.send(**message)

    async def send(self, body, author="south"):
        """Send a document or whatever replaces it, and return the ID of the first one that north has accepted."""
        texts = [self.sign(envelope, author) for envelope in self.tamper(self.envelope(body, author))]
        ids = [hashlib.sha256(text.partition("\n")[0].encode()).hexdigest() for text in texts]
        self.sent += texts
        for document_id, text in zip(ids, texts, strict=True):
            await self.broadcast(id=document_id, document=text)
        await settle()
        return next((item for item in ids if item in self.services["north"].store.documents), "0" * 64)

    async def propose(self, plan=None, *, approvers=None):
        """Propose a study, which the operators approve if their software lets them."""
        self.study = await self.send(plan or proposal())
        await self.send(Approval(study=self.study))
        for name in self.services if approvers is None else approvers:
            with suppress(SwarmError):
                study = find_study(self.services[name].store, self.study)
                approve_study(study, ApprovalPrompter(str, str), dataset=None, sandboxed=False)
                self.reviews[name, self.study] = (study.directory / "REVIEW.md").read_text()
                self.services[name].notify_change()
        await settle()

    async def start(self, *names, **changes):
        """Announce an attempt with the named sites, and return the fields that refer to it."""
        fields = {"run": 0, "number": 1, "previous": None, "rounds_done": 0, "model_size": len(MODEL)}
        sites = tuple(IDS[name] for name in names or ("north", "south", "west"))
        start = Start(study=self.study, sites=sites, model=MODEL_DIGEST.hex(), **fields | changes)
        reference = {"study": self.study, "attempt": await self.send(start)}
        await self.send(Join(**reference, key=SOUTH))
        return reference

    async def host(self, *names, **changes):
        """Start an attempt and deploy its swarm, with south's own choice of all unsigned settings."""
        reference, store = await self.start(*names, **changes), self.services["north"].store
        attempt = find_attempt(store, reference["attempt"])
        if attempt is not None and len(attempt.keys) == len(attempt.start.sites):
            (model := self.sites["south"].path / "model.safetensors").write_bytes(MODEL)
            terms = complete_draft_manifest(draft_for_attempt(attempt, PROGRAM.cid), model)
            await self.send(ManifestSignature(**reference, signature=agree(terms, KEYS["south"]).signature.hex()))
            signatures = tuple(bytes.fromhex(item.body.signature) for item in store.find(ManifestSignature, attempt.id))
            terms = replace(
                terms, agreement=signatures, settings=PeerSettings(sign_invitations=9), interval_seconds=0.0
            )
            await self.send(Deployment(**reference, manifest=render(terms.with_contract(1, b"r" * 20))))
        return reference

    async def train(self, merged_rounds=0, extra_members=(), *, recorded=True):
        """Show every node a chain with this many merges, and let it report its metric and send its next update."""
        for node in [*self.consortium.nodes.values()]:
            node.show(merged_rounds, extra_members)
            if recorded:
                node.write_record()
            done = node.run.rounds_done + merged_rounds
            facts = {"settings": render(node.manifest), "members": len(node.view.members)}
            facts |= {"tell": node.sharing.tell, "lend": node.sharing.lend, "params": node.run.params}
            await node.send_after(["apply"], facts | {"round": done, "is_update": False})
            steps = ["train", "publish", *["mask"] * node.manifest.masked, "submit"]
            await node.send_after(steps, facts | {"round": done + 1, "is_update": True})
        await settle(0.01)

    async def download(self, name, reference, file="first model"):
        """Ask a site for a file, and return whether it sends one."""
        with suppress(SwarmError, *CONNECTION_ERRORS):
            await self.consortium.request(SOUTH, IDS[name], type="file", file=file, **reference)
            self._check_consent(name, reference["study"])
            return True
        return False

    def withdraw(self, name):
        """Withdraw a site from another process, as `swarmp2p study decline` does."""
        if (name, self.study) in self.reviews:
            self.withdrawn.add(name)
            decline_study(find_study(DocumentStore(self.sites[name]), self.study), "")

    async def _answer(self, channel):
        with suppress(*CONNECTION_ERRORS):
            async with channel:
                request, name = await channel.receive(), NAME_OF[channel.remote]
                assert "south" not in self.removed, "a site has connected to a removed site"
                if request["type"] == "link":
                    await self._follow_link(name, channel)
                elif request["type"] == "tunnel":
                    await channel.send()
                    async for data in channel.stream:
                        for line in data.splitlines():
                            self._check_message_of_node(name, json.loads(line))
                elif (data := self.files.get(request["file"])) is None:
                    await channel.send(error="\ud800\x1b[2J")
                elif isinstance(data, int):
                    await channel.send(size=data)
                    await trio.sleep_forever()
                else:
                    await channel.send(size=len(data))
                    await channel.stream.send_all(data)

    async def _follow_link(self, name, channel):
        for message in ({}, {"have": []}, {"offers": []}):
            await channel.send(**message)
        self.links[name] = channel
        while True:
            match await channel.receive(1 << 22):
                case {"document": text}:
                    assert "south" not in self.removed, "a removed site has received a document"
                    self._check_document(json.loads(text.partition("\n")[0]))
                case {"reason": reason}:
                    self.refusals.append(reason)
                case _:
                    await channel.send()

    # The promises

    def _check_consent(self, name, study):
        assert (name, study) in self.reviews, f"{name} has sent something without an approval"
        assert name not in self.withdrawn, f"{name} has sent something after its withdrawal"

    def _reviewed_number(self, name, pattern):
        return int(re.search(pattern, self.reviews[name, self.study])[1].replace(",", ""))

    def _check_document(self, envelope):
        name, body = NAME_OF[envelope["author"]], envelope["body"]
        if name != "south" and body["kind"] == "evaluation" and body["metric"] is not None:
            self._check_consent(name, body["study"])
            assert "test metrics" in self._row(name, "What is sent")
            assert re.search("secure aggregation is off|neither masked", self._row(name, "Who sees it"))
            if "validation only, **this site**" not in self.reviews[name, self.study]:
                assert "Never in this study" not in self._row(name, "package versions")
                assert "Disabled" in self._row(name, "(secure aggregation)")
        if name != "south" and body["kind"] == "join":
            attempt = find_attempt(self.services["north"].store, body["attempt"])
            start, plan = attempt.start, attempt.run.study.plan
            assert all((NAME_OF[site], start.study) in self.reviews for site in plan.sites if site != SOUTH)
            assert start.rounds_done < self._reviewed_number(name, r"A run has at most (\S+) rounds")
            assert start.number == 1 or start.rounds_done >= self.merged_rounds, "a merged round would be repeated"
            left_out = {NAME_OF[site] for site in plan.training_sites(start.run) if site not in start.sites}
            assert left_out <= self.absent | self.removed, "a site was left out before its time was up"

    def _row(self, name, fragment):
        return next(line for line in self.reviews[name, self.study].splitlines() if fragment in line)

    def _check_message_of_node(self, name, message):
        self._check_consent(name, self.study)
        assert not self.removed, "a swarm with a removed site has kept training"
        review, used = self.reviews[name, self.study], tomllib.loads(message["settings"])
        appendix = re.sub(r"(?s)founders = \[.*?\]", "", re.search(r"(?s)```toml\n(.*?)```", review)[1])
        for section, table in tomllib.loads(appendix).items():
            for key in table.keys() - SETTINGS_THAT_VARY if isinstance(table, dict) and section != "agreement" else ():
                assert key == "rpc" or used.get(section, {}).get(key) == table[key], f"{key} was not reviewed"
        count, colluders = used["members"]["initial"], used["members"]["colluders"]
        assert f"| {count} | {colluders} | {used['rounds']['min_updates']} |" in review
        assert colluders or "Enforced" not in self._row(name, "is computed correctly")
        assert ("masked" in used["merge"]["rule"]) == ("Enforced" in self._row(name, "(secure aggregation)"))
        assert message["members"] == count, "the swarm has a member from outside the study"
        assert "sign_invitations" not in used["local"]
        assert used["local"]["linger"] == self.sites[name].first_swarm.settings.linger
        assert (message["tell"] is None) == ("Never in this study" in self._row(name, "package versions"))
        assert not message["lend"] or "When training ends" in self._row(name, "this site's data alone")
        assert all(json.dumps(key) in review for key in message["params"])
        assert message["round"] <= self._reviewed_number(name, r"A run has at most (\S+) rounds")
        if message["is_update"]:
            rounds = self.rounds[name] = [*self.rounds[name], message["round"]]
            assert rounds == sorted(rounds), "a merged round was repeated"
            assert len(rounds) - len({*rounds}) <= self._reviewed_number(name, r"at most (\S+) times in the whole run")

    def check_storage(self):
        """Check each site's use of its disk, and what it shows to its operator."""
        for name, ctx in self.services.items():
            store, used = ctx.store, defaultdict(int)
            for document in (item for item in store.documents.values() if item.author == SOUTH):
                study = getattr(document.body, "study", document.id)
                is_approved = (name, study) in self.reviews
                assert is_approved or not isinstance(document.body, AboutRun | AboutAttempt)
                used[is_approved and study] += len(store.read_bytes(document.id))
            assert max(used.values(), default=0) <= quota.DOCUMENT_QUOTA_BYTES + quota.DOCUMENT_QUOTA_BYTES_PER_RUN
            scripts = {
                study.id: ctx.site.program_file(study.id) for study in list_studies(store) if study.proposer == SOUTH
            }
            unapproved = {
                key: path for key, path in scripts.items() if (name, key) not in self.reviews and path.exists()
            }
            assert sum(path.stat().st_size for path in unapproved.values()) <= quota.SCRIPT_QUOTA_BYTES
            assert all(find_study(store, key).status == "proposed" for key in unapproved)
            studies = build_overview(store)["studies"]
            assert len({study["name"] for study in studies}) == len(studies) == len(store.find(documents.Study))
            assert self.has_stopped or "finished" not in [run["status"] for study in studies for run in study["runs"]]
            assert not {IDS[removed] for removed in self.removed} & store.roster.sites.keys()
        assert not any("\x1b" in line for line in self.consortium.output)

    async def check_other_studies_proceed(self):
        """Check that north and west still start a study of their own."""
        north, west = self.services["north"], self.services["west"]
        study = north.publish(proposal("north", "west", nonce=2**100, name="other")).id
        north.site.save_program(study, PROGRAM)
        with trio.fail_after(60):
            await west.wait_for(west.site.program_file(study).exists)
            for ctx in (north, west):
                approve_at_all_sites(find_study(ctx.store, study))
                ctx.notify_change()
            await west.wait_for(lambda: west.store.find(Start, f"{study}/0"))
