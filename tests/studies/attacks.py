"""What a dishonest site can try. `DishonestSite` checks the honest sites' promises throughout each attack."""

import errno
import os
import shutil
import time
from contextlib import suppress

import pytest

from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import QuotaExceeded, SwarmError
from swarmp2p.studies import documents, quota
from swarmp2p.studies.commands import find_study
from swarmp2p.studies.documents import Completion, Deployment, PlannedRun, Refusal, Roster
from swarmp2p.studies.roster.changes import next_roster
from swarmp2p.studies.runs import scheduler
from swarmp2p.studies.state import list_studies
from swarmp2p.studies.store import DocumentStore
from tests.studies.dishonest_site import SOUTH, settle
from tests.studies.memory_consortium import MODEL_DIGEST, record_bytes
from tests.studies.site_folders import IDS, KEYS, MASKED, STRANGER, proposal, settings, signed

ATTACKS = []
HOSTILE_VALUES = [None, -1, 10**4000, 1e308, "", "\ud800", "../me", "\x1b[2J", "x" * 70_000, [], {"": [[[]]]}]
WEAKER_SETTINGS = [{"rounds": 100_000}, {"sync_interval": 7}, {"f": 0}, {"public": True}, {"apply": "nesterov"}]


def attack(function):
    ATTACKS.append(function)
    return function


def variations(value, rng):
    """Return other values of the same shape, which a schema alone would accept."""
    match value:
        case bool():
            return [not value]
        case int() | float():
            return [0, value + 1, value * 1000 + 199, 2**37 - 1]
        case str() if "[rounds]" in value:
            edits = [("max_rounds = ", "max_rounds = 9"), ("colluders = 1", "colluders = 0"), ("weighted_", "")]
            return [*(value.replace(*edit) for edit in edits), "name = 0x" + "f" * 4000, "name" + ".a" * 1500 + " = 1"]
        case str():
            return [value[:-1] + "01"[value.endswith("0")], IDS["north"], "numbers", "validators", "roster-1"]
        case [first, *rest]:
            return [rest, [*value, first], value[::-1], *([item, *rest] for item in variations(first, rng))]
        case dict() if value:
            return [
                value | {key: item}
                for key in value
                for item in (*variations(value[key], rng), rng.choice(HOSTILE_VALUES))
            ]
    return [0, IDS["north"], "0" * 64, {"rate": 1}, {"x": "\ud800"}]


async def send_every_kind(south):
    """Take part in the consortium and in a study as an honest site would, as far as `south.tamper` allows."""
    roster, expires = south.services["north"].store.roster, int(time.time()) + 3600
    await south.send(documents.SiteAddress(endpoints=(("south.example", 443),)))
    await south.send(
        documents.RosterChange(name="new", add=f"0x{STRANGER.address.hex()}", remove=None, expires=expires)
    )
    await south.send(Roster(number=1, previous=roster.digest, sites={SOUTH: ""}, expires=expires))
    await south.send(documents.ChainChoice(number=1, genesis=SOUTH[2:] + "1" * 64))
    await south.send(documents.ChainDeparture(genesis=SOUTH[2:] + "2" * 64))
    chain = await south.send(documents.ValidatorProposal(number=1, sites=sorted(IDS.values()), evmd_version="1"))
    await south.send(documents.ValidatorKeys(
        proposal=chain, node_id="0" * 40, account=f"cosmos1{'q' * 38}", operator=f"cosmosvaloper1{'q' * 38}",
        account_key="A" * 44, consensus_key="A" * 43 + "=", signature="A" * 87 + "=",
    ))  # fmt: skip
    await south.send(documents.ValidatorGenesis(proposal=chain, sha256="0" * 64))
    runs = [
        PlannedRun(label=name, held_out=IDS[name], not_before=expires * (name == "south")) for name in ("west", "south")
    ]
    await south.propose(proposal(runs=runs))
    reference, study = await south.host("north", "south"), south.study
    await south.send(documents.InvitationSignatures(**reference, signatures={SOUTH: "0" * 130}))
    later = [
        documents.Abort(**reference, reason="no"),
        documents.Resumption(study=study, after_run=0),
        documents.Evaluation(
            study=study,
            run=1,
            model=MODEL_DIGEST.hex(),
            metric=0.5,
            result={"model": "b" * 59, "numbers": {"AUC": 0.5}},
        ),
        documents.Failure(study=study, run=1, reason="no"),
        Completion(**reference),
        documents.Closure(**reference),
        Refusal(study=study, reason="no"),
    ]
    withdrawal = south.rng.randrange(1, 12)
    for merged, body in enumerate(later):
        if merged == withdrawal:
            south.withdraw("north")
        await south.train(merged)
        await south.download("north", reference)
        await south.send(body)


async def alter_field(kind, field, south):
    """Send each document of one kind with many other values in one field, before the honest version."""

    def tamper(envelope):
        body, rng = envelope["body"], south.rng
        if kind not in (None, body["kind"]):
            return [envelope]
        values = variations((envelope if kind is None else body).get(field), rng)
        values = [*rng.sample(values, min(len(values), 8)), *rng.sample(HOSTILE_VALUES, 11 if kind else 2)]
        rng.shuffle(values)
        return [*(envelope | ({"body": body | {field: item}} if kind else {field: item}) for item in values), envelope]

    south.tamper = tamper
    await send_every_kind(south)


async def replay_withhold_and_reorder(south):
    rng, earlier = south.rng, []

    def tamper(envelope):
        earlier.append(envelope)
        chosen = [envelope] * (rng.random() > 0.15) + rng.sample(earlier, min(len(earlier), 3))
        return rng.sample(chosen, len(chosen))

    south.tamper = tamper
    await send_every_kind(south)
    store = south.services["north"].store
    texts = [*south.sent, *(store.read_bytes(item).decode() for item in store.documents)]
    for text in rng.sample(texts, len(texts)):
        await south.broadcast(id="again", document=text)
    await south.host("north", "south", number=2)
    await south.train()


async def lose(south, name):
    south.consortium.stop(name)
    await settle(4)
    south.absent.add(name)


def remove(south, name):
    """Remove a site by the votes of all others, in another process."""
    roster = next_roster(south.services["north"].store, {}, IDS[name], int(time.time()) + 3600)
    for store in (DocumentStore(south.sites[site]) for site in south.services if site != name):
        for voter in KEYS.keys() - {name}:
            store.add(signed(store.site, roster, KEYS[voter]))
    south.removed.add(name)
    return roster


def run_at(south, name):
    return find_study(south.services[name].store, south.study).runs[0]


# Proposals


@attack
async def weaken_settings_for_fewer_sites(south):
    full = {"3": settings(3, rule=MASKED)}
    weaker = [full | {"2": settings(2)}, *({"3": settings(3), "2": settings(2, **item)} for item in WEAKER_SETTINGS)]
    for nonce, terms in enumerate(weaker):
        await south.propose(proposal(nonce=nonce, terms=terms))
    assert not south.reviews
    assert sum("differ from those for all sites" in reason for reason in south.refusals) == 2 * len(weaker), (
        south.refusals
    )
    await south.propose(proposal(nonce=99, continue_after=3))
    await lose(south, "west")
    await south.host("north", "south")
    await south.train()
    assert south.rounds == {"north": [1]}
    await south.consortium.start("west")


@attack
async def propose_what_no_site_may_approve(south):
    held_out = PlannedRun(label="a", held_out=IDS["west"])
    for nonce, changes in enumerate([
        {"terms": {"3": settings(3) + "[local]\nsign_invitations = 1000\n"}},
        {"terms": {"3": settings(3, chain_id=5)}},
        {"terms": {"3": settings(3, agreement=(bytes(65),))}},
        {"terms": {"3": settings(3, rule="unknown/1")}},
        {"terms": {"3": settings(3, rule=MASKED)}, "lend": True},
        {"name": "roster-1"},
        {"max_model_size": 2**64},
        {"runs": [PlannedRun(label="a", params={"x": "x" * 40_000})]},
        {"runs": [PlannedRun.model_construct(label="a", params={"x": "\ud800"})]},
        {"runs": [held_out], "tell": None},
        {"runs": [PlannedRun(label="b"), held_out], "tell": None},
        {"validation_sites": (IDS["east"],)},
        {"validation_sites": (IDS["north"],), "tell": None},
        {"validation_sites": (IDS["north"],), "terms": {"2": settings(2, epsilon=4)}},
        {"validation_sites": (IDS["north"],), "runs": [PlannedRun(label="a", params={"validation_site": True})]},
    ]):  # fmt: skip
        await south.send(proposal(nonce=nonce, **changes))
        assert not list_studies(south.services["north"].store), changes


@attack
async def take_the_name_of_another_study(south):
    last = south.sign(south.envelope(proposal(nonce=2)))
    suffix = documents.parse_document(last.encode(), south.sites["north"].consortium).id[:8]
    await south.send(proposal(nonce=0))
    await south.propose(proposal(nonce=1, name=f"cad-{suffix}"))
    await south.broadcast(id="last", document=last)
    await settle()
    assert find_study(south.services["north"].store, f"cad-{suffix}").id == south.study


@attack
async def raise_the_privacy_budget(south):
    south.sites["north"].dataset_path("heart").mkdir(parents=True)
    south.sites["north"].dataset_path("cardio").symlink_to("heart")
    for nonce, (dataset, epsilon) in enumerate([("heart", 1), ("cardio", 8), ("cardio", 1)]):
        await south.propose(
            proposal("north", "south", nonce=nonce, dataset=dataset, terms={"2": settings(2, epsilon=epsilon)})
        )
    assert ["epsilon = 1 for each" in text and "`dataset-heart`" in text for text in south.reviews.values()] == [
        True
    ] * 2
    (south.sites["north"].path / "site.toml").write_text("max_epsilon.heart = 0.5\n")
    await south.host("north", "south")
    await south.train()
    assert not south.rounds


# Runs


@attack
async def start_before_all_have_approved(south):
    await south.propose(approvers=["north"])
    await south.host()


@attack
async def leave_out_a_site_too_early(south):
    await south.propose()
    south.consortium.stop("west")
    await settle()
    await south.host("north", "south")
    await south.consortium.start("west")


@attack
async def add_rounds(south):
    await south.propose()
    first = await south.host()
    for merged in range(7):
        await south.train(merged, recorded=merged <= 5)
    await south.host(number=2, previous=first["attempt"], rounds_done=5)
    await south.train()
    assert south.rounds["north"] == [1, 2, 3, 4, 5]


@attack
async def repeat_rounds(south):
    await south.propose()
    first = await south.host()
    for merged in [0, 1, 0, *[1] * 12]:
        await south.train(merged, recorded=False)
    south.merged_rounds = 1
    await south.host(number=2, previous=first["attempt"])
    assert south.rounds["north"] == [1, *[2] * 11]


@attack
async def repeat_a_masked_round_with_fewer_sites(south):
    await south.consortium.start("east")
    default_masks = {str(n): settings(n, rule=MASKED, results_by_site=True) for n in (3, 4)}
    await south.propose(proposal(*IDS, continue_after=3, terms=default_masks))
    first = await south.host(*IDS)
    await south.train()
    assert "only with the same sites" in south.reviews["north", south.study]
    south.merged_rounds = 1  # South has the sum, but its chain does not show that.
    await lose(south, "east")
    await south.host(number=2, previous=first["attempt"])
    assert "would repeat round 1" in " ".join(south.services["north"].notices.values())
    south.files["record"] = record_bytes(1)
    await south.host(number=3, previous=first["attempt"], rounds_done=1)
    await south.train()
    assert south.rounds["north"] == [1, 2]


@attack
async def drop_a_site_from_a_masked_round(south):
    await south.consortium.start("east")
    await south.propose(proposal(*IDS, terms={"4": settings(4, rule=MASKED)}))
    first = await south.host(*IDS)
    await south.train()
    for node in south.consortium.nodes.values():
        node.left_out, node.head = [IDS["east"]], node.view.head
    await south.train()
    await south.train(1, recorded=False)
    assert south.rounds["north"] == [1]
    south.consortium.nodes["north"].exit_code = 1
    await settle(6)
    assert [(offer.number, len(offer.sites)) for offer in south.services["north"].links.offers_of(IDS["east"])] == [
        (2, 4)
    ]
    await south.host(*IDS, number=2, previous=first["attempt"])
    await south.train()
    assert south.rounds["north"] == [1, 1]


@attack
async def repeat_rounds_after_a_restore(south):
    await south.propose(proposal("north", "south"))
    await south.host("north", "south")
    folder = south.sites["north"].path
    backup = shutil.copytree(folder, folder.with_name("backup"), symlinks=True)
    for merged in range(2):
        await south.train(merged)
    await lose(south, "north")
    shutil.rmtree(folder)
    shutil.copytree(backup, folder, symlinks=True)
    await south.consortium.start("north")
    await settle(2)
    await south.train()
    assert south.rounds["north"] == [1, 2]
    assert run_at(south, "north").study.needs_review


@attack
async def admit_a_stranger(south):
    await south.propose()
    await south.host()
    await south.train()
    await south.train(1, [STRANGER.address])
    assert south.rounds["north"] == [1]


@attack
async def restart_without_end(south):
    south.monkeypatch.setattr(scheduler, "MAX_SWARMS_PER_RUN", 2)
    await south.propose(proposal("north", "south"))
    previous = None
    for number in range(1, 4):
        previous = (await south.host("north", "south", number=number, previous=previous))["attempt"]
    assert len([*run_at(south, "north").directory.parent.iterdir()]) == 2


@attack
async def invent_a_finished_attempt(south):
    await south.propose()
    reference = await south.start(previous="1" * 64)
    await south.send(Deployment(**reference, manifest=""))
    await south.send(Completion(**reference))
    assert run_at(south, "north").status == "queued"


# Withdrawal and removal


@attack
async def claim_completion_to_block_a_withdrawal(south):
    await south.propose()
    reference = await south.host()
    await south.send(Completion(**reference))
    await south.train()
    south.check_storage()
    assert await south.download("north", reference)
    south.withdraw("north")
    await south.train(1)
    await south.download("north", reference)
    await settle(2)
    assert south.rounds["north"] == [1]
    assert not south.consortium.nodes


@attack
async def ask_for_an_evaluation_during_a_withdrawal(south):
    await south.propose(proposal(runs=[PlannedRun(label="a", held_out=IDS["west"])]))
    reference = await south.host("north", "south")
    south.consortium.on_evaluation = lambda: south.withdraw("west")
    south.files["record"], south.has_stopped = record_bytes(5, complete=True), True
    await south.send(Completion(**reference))
    assert south.withdrawn == {"west"}


@attack
async def make_a_validation_site_train(south):
    await south.propose(proposal(validation_sites=(IDS["west"],)))
    await south.host()
    await south.host("south", "west")
    assert not run_at(south, "west").attempts
    reference = await south.host("north", "south")
    await south.train()
    await south.send(documents.Evaluation(study=south.study, run=0, model=MODEL_DIGEST.hex(), metric=1))
    south.files["record"], south.has_stopped = record_bytes(5, complete=True), True
    await south.send(Completion(**reference))
    assert south.rounds == {"north": [1]}
    assert {site: item.metric for site, item in run_at(south, "north").evaluations.items()} == {IDS["west"]: 0.5}


@attack
async def keep_training_after_its_removal(south):
    await south.propose()
    await south.host()
    await south.train()
    south.files["script"] = None
    await south.send(proposal(nonce=1))
    remove(south, "south")
    await south.train(1)
    with suppress(SwarmError):
        await south.services["north"].network.request(SOUTH, type="file", file="script")
    await settle(7)
    assert not south.consortium.nodes
    assert run_at(south, "north").attempts[-1].start.sites == (IDS["north"], IDS["west"])


@attack
async def keep_a_removed_site_in_the_swarm(south):
    await south.consortium.start("east")
    await south.propose(proposal("north", "south", "east"))
    await south.host("north", "south", "east")
    south.consortium.stop("east")
    await settle()
    remove(south, "east")
    await south.train()
    await settle(2)
    assert not south.consortium.nodes


@attack
async def undo_a_removal(south):
    store, now = south.services["north"].store, int(time.time())
    strangers = {f"0x{STRANGER.address.hex()}": "new"}
    relies_on_key = next_roster(store, strangers, IDS["east"], now + 7200)
    lists_key = next_roster(store, strangers, None, now + 7201)
    await south.send(relies_on_key, "east")
    removal = remove(south, "east")
    await settle(2)
    for rival, voters in ((relies_on_key, ["west", "south"]), (lists_key, ["north", "west", "south"])):
        for voter in voters:
            await south.send(rival, voter)
        assert store.roster == DocumentStore(store.site).roster == removal
    for name, expires in (("new", now + 10**9), ("a\nb", now + 60)):
        assert (
            await south.send(next_roster(store, dict.fromkeys(strangers, name), None, expires)) not in store.documents
        )


# Storage and failures


@attack
async def fill_the_disk(south):
    south.monkeypatch.setattr(quota, "DOCUMENT_QUOTA_BYTES", 400_000)
    south.monkeypatch.setattr(quota, "DOCUMENT_QUOTA_BYTES_PER_RUN", 0)
    south.monkeypatch.setattr(quota, "SCRIPT_QUOTA_BYTES", 250_000)
    program = TrainingScriptBundle({"train.py": b"", "table.bin": bytes(100_000)})
    south.files["script"] = program.to_bytes()
    studies = [await south.send(proposal(nonce=nonce, program=program.digest.hex())) for nonce in range(4)]
    south.study = studies[0]
    await south.start()
    south.check_storage()
    for study in studies:
        await south.send(Refusal(study=study, reason=""))
    for nonce in range(4, 9):
        await south.send(proposal(nonce=nonce, expires=1))
    assert "storage quota" in south.refusals[-1]
    (south.sites["north"].path / "site.toml").write_text("extra_quota_mb = 1\n")
    assert await south.send(proposal(nonce=9, expires=1)) in south.services["north"].store.documents
    padded = south.sign(south.envelope(documents.SiteAddress(endpoints=()), "east"), "east").rstrip() + " " * 60_000
    await south.broadcast(id="padded", document=padded)
    await settle()
    assert IDS["east"] not in south.services["north"].store.by_author(documents.SiteAddress)


@attack
async def send_endless_records(south):
    def downloads():
        return len([*south.sites["north"].path.rglob(".download.part")])

    await south.propose(proposal("north", "south", runs=2))
    south.files["record"] = 1 << 29
    for run in range(2):
        reference = await south.host("north", "south", run=run)
        await south.send(Completion(**reference))
        await south.send(documents.Closure(**reference))
    assert downloads() == 0
    south.files["record"] = 1 << 20
    await settle(6)
    assert downloads() == 1
    south.withdraw("north")
    await settle(2)
    assert downloads() == 0


@attack
async def send_while_the_disk_is_full(south):
    def fail(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    await south.propose()
    await south.host()
    with south.monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        await south.send(proposal(nonce=1))
        with pytest.raises(QuotaExceeded, match="sends nothing more"):
            south.withdraw("north")
    assert "is full" in south.services["north"].notices["storage"]
    assert "because its disk is full" in south.refusals[-1]
    assert str(south.sites["north"].path) not in south.refusals[-1]
    await south.train()


@attack
async def provoke_unexpected_errors(south):
    """Each of these stands for a bug that another site's input could reach."""

    def fail(*_, **__):
        raise RuntimeError("unexpected \ud800\x1b[2J")

    north = south.services["north"]
    await south.propose(proposal("north", "south"))
    reference = await south.start("north", "south")
    (run_at(south, "north").directory / "me" / "attempt.json").write_text("damaged")
    await south.send(documents.Failure(study=south.study, run=0, reason=""))
    with south.monkeypatch.context() as patch:
        patch.setattr(north.files, "fetch", fail)
        patch.setattr(north.files, "_find", fail)
        patch.setattr(north.network, "answer_call", fail)
        await south.download("north", reference)
        await south.broadcast(call="token")
        study = await south.send(proposal(nonce=1))
        (north.site.study_state_dir(study) / "policy.json").write_text("damaged")
        patch.setattr(north.links, "_receive_document", fail)
        await south.send(proposal(nonce=2))
        assert "links task" not in north.notices
