"""Services in one process exchange documents over real TLS connections, and refuse what they must."""

from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from interop.released.make_studies import extract_archive
from interop.support.cli_runner import run_in_process
from swarmp2p import load_weights
from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import HomeLocked, MessageRefused
from swarmp2p.dataplane.relay.loopback import serve_on_loopback
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.studies.commands import create_study, decline_study
from swarmp2p.studies.documents import (
    MAX_STUDY_BYTES,
    Approval,
    Deployment,
    Failure,
    Join,
    ManifestSignature,
    PlannedRun,
    Resumption,
    Start,
    sign_document,
    site_id,
)
from swarmp2p.studies.proposals.study_file import build_study
from swarmp2p.studies.results.run_folder import RunFolder
from swarmp2p.studies.runs.participation import _open_chain
from swarmp2p.studies.service import PortSettings, serve
from swarmp2p.studies.site import Site
from swarmp2p.studies.state import find_attempt, list_studies
from swarmp2p.studies.store import MAX_PENDING_PROPOSALS_PER_SITE, DocumentStore
from swarmp2p.studies.transport.network import SiteDialer
from tests.cli.released_homes import ARCHIVES
from tests.studies.site_folders import (
    IDS,
    KEYS,
    NAMES,
    PROGRAM,
    STRANGER,
    approve_at_all_sites,
    make_sites,
    proposal,
    receive,
    signed,
)


@pytest.fixture
def port():
    return free_ports(1)[0]


@pytest.fixture
def sites(tmp_path, port):
    return make_sites(tmp_path, port=port)


def files_of(site):
    return {path: path.read_bytes() for path in site.path.rglob("*") if path.is_file() and "status" not in path.name}


@asynccontextmanager
async def serving(sites, port, *names):
    """Run the named sites' services, of which only north has an open port."""
    async with trio.open_nursery() as nursery:
        contexts = []
        for name in names:
            endpoints = (("127.0.0.1", port),) * (name == "north")
            contexts.append(await nursery.start(serve, sites[name], PortSettings(endpoints, endpoints), lambda _: None))
        yield contexts
        nursery.cancel_scope.cancel()


BAD_PROPOSALS = {
    "not a document": (lambda site: b"hello", "is malformed"),
    "deeply nested": (lambda site: b"[" * 5000 + b"\n00\n", "is malformed"),
    "oversized": (lambda site: signed(site, proposal(terms={"3": "#" * MAX_STUDY_BYTES})), "is too large"),
    "altered": (lambda site: signed(site, proposal()).replace(b'"cad"', b'"bad"'), "was not signed by the site"),
    "later version": (
        lambda site: signed(site, proposal()).replace(b'"version":1', b'"version":2'),
        "Upgrade swarmp2p",
    ),
    "other consortium": (lambda site: sign_document(proposal(), KEYS["south"], "0" * 64, 1), "another consortium"),
    "stranger as author": (lambda site: signed(site, proposal(), STRANGER), "is not in the consortium's roster"),
    "stranger as site": (
        lambda site: signed(site, proposal(sites=(IDS["north"], IDS["south"], site_id(STRANGER.address)))),
        "which is not in the consortium's roster",
    ),
    "path as name": (lambda site: signed(site, proposal(name="../me")), "name: String should match"),
    "too many runs": (
        lambda site: signed(site, proposal().model_copy(update={"runs": (PlannedRun(label="a"),) * 201})),
        "at most 200 items",
    ),
    "invalid terms": (lambda site: signed(site, proposal(terms={"3": "name = 1"})), "swarm settings are invalid"),
    "overlong number": (
        lambda site: signed(site, proposal(terms={"3": f"name = {'9' * 5000}"})),
        "swarm settings are invalid",
    ),
    "without the proposer": (lambda site: signed(site, proposal("north", "west")), "must list both the proposing site"),
}


async def test_bad_proposals_are_refused_with_the_reason_and_change_nothing(sites, port):
    dialer = SiteDialer(KEYS["south"])
    async with serving(sites, port, "north") as (north,):
        before = files_of(north.site)
        channel, _ = await dialer.request(IDS["north"], [("127.0.0.1", port)], type="link")
        async with channel:
            for case, (make, reason) in BAD_PROPOSALS.items():
                await channel.send(id=case, document=make(north.site).decode())
                while "refused" not in (answer := await channel.receive()):
                    pass
                assert answer["refused"] == case
                assert reason in answer["reason"]
        assert files_of(north.site) == before
        assert list_studies(north.store) == []


async def test_a_key_outside_the_roster_is_refused_and_a_second_service_too(sites, port):
    dialer = SiteDialer(STRANGER)
    async with serving(sites, port, "north"):
        with pytest.raises(MessageRefused, match="is not in this consortium's roster"):
            await dialer.request(IDS["north"], [("127.0.0.1", port)], type="link")
        with pytest.raises(HomeLocked, match="already running"):
            await serve(sites["north"], PortSettings((), ()), print)


async def test_a_study_reaches_only_its_sites_through_the_relay(sites, port):
    async with serving(sites, port, *NAMES) as (north, south, west):
        study = south.publish(proposal("south", "west"))
        south.site.save_program(study.id, PROGRAM)
        await west.wait_for(west.site.program_file(study.id).exists)
        assert west.site.load_program(study.id, PROGRAM.digest.hex()) == PROGRAM
        shared = south.publish(proposal(nonce=1, name="shared"))
        await north.wait_for(lambda: shared.id in north.store.documents)
        assert [item.id for item in list_studies(north.store)] == [shared.id]
        with pytest.raises(MessageRefused, match="does not have the file"):
            await north.network.request(IDS["south"], type="file", file="script", study=study.id)


async def test_an_invalid_host_name_is_only_unreachable():
    with pytest.raises(ConnectionError, match=r"a\.\.b is not a valid host name"):
        await SiteDialer(STRANGER).request(IDS["north"], [("a..b", 443)])


async def test_the_proposer_learns_that_it_is_blocked(sites, port):
    (sites["north"].path / "site.toml").write_text('blocked = ["south"]\n')
    async with serving(sites, port, "north", "south") as (north, south):
        study = south.publish(proposal())
        reason = await south.wait_for(lambda: south.links.refusals.get((IDS["north"], study.id)))
        assert "does not accept proposals" in reason
        assert list_studies(north.store) == []


def test_pending_proposals_are_limited(sites):
    store = DocumentStore(sites["north"])
    for nonce in range(MAX_PENDING_PROPOSALS_PER_SITE):
        store.add(signed(store.site, proposal(nonce=nonce)))
    with pytest.raises(MessageRefused, match="already has 5 proposals"):
        store.add(signed(store.site, proposal(nonce=99)))
    store.add(signed(store.site, proposal(nonce=99), KEYS["west"]))
    assert len(list_studies(DocumentStore(sites["north"]))) == MAX_PENDING_PROPOSALS_PER_SITE + 1


def test_only_the_host_deploys_and_only_one_contract(sites):
    store = DocumentStore(sites["north"])
    study = approve_at_all_sites(receive(store, proposal())).id
    start = Start(
        study=study, run=0, number=1, sites=proposal().sites, previous=None, rounds_done=0, model="0" * 64, model_size=1
    )
    for change, reason in (({"sites": (IDS["south"],)}, "does not permit"), ({"model_size": 1001}, "max_model_mb")):
        with pytest.raises(MessageRefused, match=reason):
            store.add(signed(store.site, start.model_copy(update=change)))
    reference = {"study": study, "attempt": store.add(signed(store.site, start)).id}
    for name in NAMES:
        for body in (Join(**reference, key=IDS[name]), ManifestSignature(**reference, signature="0" * 130)):
            store.add(signed(store.site, body, KEYS[name]))
    with pytest.raises(MessageRefused, match="Only the site that hosts"):
        store.add(signed(store.site, Deployment(**reference, manifest="first"), KEYS["west"]))
    store.add(signed(store.site, Deployment(**reference, manifest="first")))
    with pytest.raises(MessageRefused, match="already signed a different document"):
        store.add(signed(store.site, Deployment(**reference, manifest="second")))


def test_three_failures_in_a_row_pause_a_study_until_it_is_resumed(sites):
    store = DocumentStore(sites["north"])
    store.add(signed(store.site, proposal(runs=5)))
    (study,) = list_studies(store)
    for key in map(KEYS.get, NAMES):
        assert study.status == "proposed"
        store.add(signed(store.site, Approval(study=study.id), key))
    for index in range(3):
        assert study.status == "active"
        store.publish(Failure(study=study.id, run=index, reason=""))
    assert study.status == "paused"
    store.publish(Resumption(study=study.id, after_run=2))
    assert study.status == "active"


def test_a_copy_of_a_received_study_keeps_what_it_discloses(sites):
    store = DocumentStore(sites["north"])
    runs = (PlannedRun(label="a", params={"lr": 0.1}), PlannedRun(label="b", params={"lr": 1e-05}))
    study = store.add(signed(store.site, proposal(tell=None).model_copy(update={"runs": runs})))
    store.site.save_program(study.id, PROGRAM)
    folder = ProjectDir(create_study(store, "copy", sites=["west"], dataset=None, source="cad"))
    copy = build_study(store, folder, PROGRAM, model_size=1)
    assert (copy.tell, copy.continue_after, copy.sites) == (None, 60, (IDS["north"], IDS["west"]))
    assert [run.params for run in copy.runs] == [run.params for run in runs]


async def test_a_withdrawal_cuts_a_node_off_from_the_local_validator(sites, monkeypatch):
    async def echo(stream):
        async for data in stream:
            await stream.send_all(data)

    study = approve_at_all_sites(receive(store := DocumentStore(sites["north"]), proposal(chain="validators")))
    start = Start(
        study=study.id,
        run=0,
        number=1,
        sites=study.plan.sites,
        previous=None,
        rounds_done=0,
        model="0" * 64,
        model_size=1,
    )
    attempt, ctx = find_attempt(store, store.publish(start).id), SimpleNamespace(me=IDS["north"], tunnels=AsyncMock())
    async with serve_on_loopback(echo) as port:
        validator = AsyncMock(return_value=f"http://127.0.0.1:{port}")
        monkeypatch.setattr("swarmp2p.studies.runs.participation.wait_for_validator", validator)
        async with (
            _open_chain(ctx, attempt, None) as url,
            await trio.open_tcp_stream("127.0.0.1", int(url.split(":")[2])) as node,
        ):
            await node.send_all(b"1")
            assert await node.receive_some() == b"1"
            decline_study(study, "")
            await node.send_all(b"2")
            assert await node.receive_some() == b""


@pytest.mark.integration
@pytest.mark.parametrize("is_settled_now", [False, True])
def test_a_finished_run_exports_its_best_model(tmp_path, is_settled_now):
    extract_archive(ARCHIVES / "studies/0f84657a.tar.xz", tmp_path)
    store = DocumentStore(Site.open(tmp_path / "south/heart"))
    run = next(run for study in list_studies(store) for run in study.runs if run.finished)
    best = run.directory / "best_model.safetensors"
    if is_settled_now:
        RunFolder(run.finished).settle(verified=True)
        assert load_weights(run.directory / "me", "best").keys() == load_weights(best).keys()
    run_in_process(run.directory, "export")
    assert (run.directory / "model.safetensors").read_bytes() == best.read_bytes()
