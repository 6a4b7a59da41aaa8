"""Records that begin at a checkpoint: those of a member with a storage limit, and of one that joins an old swarm."""

import csv
import json
import shutil
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.common import paged
from swarmp2p.control.audit import record_writer
from swarmp2p.control.audit.record import load_own_record, record_path
from swarmp2p.control.audit.record_file import RecordInvalid, iter_entries
from swarmp2p.control.audit.record_start import drop_old_rounds
from swarmp2p.control.audit.record_tally import RecordTally
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.types import VoteKind
from swarmp2p.peer import storage_limit
from swarmp2p.peer.record import history_recorder
from swarmp2p.reporting.state import dashboard_state_from_record
from swarmp2p.reporting.view_model import build_metric_curves, build_models_page, build_swarm_overview
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, local_swarm
from tests.cli.in_process import swarmp2p
from tests.cli.local_record_support import find
from tests.cli.test_local_record import SIZE, START, Site, with_other_metric
from tests.peer.on_chain import Held

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves the sockets of a closed host to the garbage collector.
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
RELEASED = Path(__file__).parents[2] / "interop/released/partial_records"
MERGES, LAST_ROUND = 12, 13
"""Round 10 is ended by a rollback to the model of round 3, which a checkpoint in round 9 or 10 does not have."""


class Scored(Held):
    def evaluate(self):
        return 0.625


async def wait_until(condition):
    while not condition():
        await trio.sleep(0.02)


@pytest.fixture(scope="module")
def swarm(tmp_path_factory, chain_url):
    async def train(swarm):
        learner = Scored(1.0, SIZE)
        learner.hold_at = 10
        async with SwarmPeer.open(swarm.manifest, learner=learner, weight=10, **swarm.options("bob")) as peer:
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(peer.run)
                    await wait_until(lambda: learner.intervals == learner.hold_at)
                    await peer.propose(VoteKind.ROLLBACK, arg=3)
                    await wait_until(lambda: peer.context.view.ballot)
                    learner.go_on.set()
            finally:
                learner.go_on.set()

    folder = tmp_path_factory.mktemp("swarm")
    options = {"rpc": chain_url, "metric": "accuracy", "settings": replace(LOCAL_SETTINGS, keep_rounds=MERGES)}
    with local_swarm(START, ["bob"], rounds=MERGES, folder=folder, **options) as swarm:
        trio.run(train, swarm)
        yield swarm


@pytest.fixture
def site(swarm, tmp_path, capsys, monkeypatch):
    """A site whose record has an entry for each block."""
    monkeypatch.setattr(record_writer, "LOGS_PER_ENTRY", 1)
    site = Site(swarm, tmp_path, capsys)
    site.path.unlink()
    site.catch_up()
    return site


def drop_until_block(site, block):
    """Replace the entries up to a block with a checkpoint, and return the record."""
    size = site.path.stat().st_size
    offset = next((offset for offset, entry in iter_entries(site.path, site.manifest) if entry.block > block), size)
    drop_old_rounds(site.path, site.manifest, size - offset)
    return load_own_record(site.path, site.manifest)


def drop_until_merge(site, round_):
    return drop_until_block(site, site.load().history.results[round_].block_number)


def run_json(site, *arguments):
    code, output, _ = site.run(*arguments, "--json")
    assert code == 0
    return json.loads(output)


def go_offline(folder):
    manifest = folder / "swarm.toml"
    manifest.write_text("".join(line for line in manifest.read_text().splitlines(True) if not line.startswith("rpc")))


@pytest.mark.parametrize("drops_repeatedly", [False, True])
def test_a_record_shows_the_same_wherever_it_is_cut(site, drops_repeatedly):
    text, whole = site.path.read_bytes(), site.load()
    view, tally = whole.history.view, whole.history.tally(LAST_ROUND)
    assert (view.round, tally.merges) == (LAST_ROUND, 6)
    past = dashboard_state_from_record(whole, site.manifest).past
    for block in [entry.block for _, entry in iter_entries(site.path, site.manifest)]:
        if not drops_repeatedly:
            site.path.write_bytes(text)
        record = drop_until_block(site, block)
        start = record.history.checkpoint.view
        assert record.history.view == view
        assert record.audit.rounds == [each for each in whole.audit.rounds if each.block_number > block]
        assert record.audit.rounds[:1] == [] or record.audit.rounds[0].round >= record.audit.first_round
        assert record.lineage[-4:] == whole.lineage[-4:]
        counted = record.history.tally(LAST_ROUND)
        if start.head_round <= 3 and not (drops_repeatedly and start.ballot):
            assert counted == tally
        else:  # The merges before the rollback cannot be told apart.
            assert counted.merges + counted.uncounted_merges == tally.merges
            assert counted.merge_runs == tally.merge_runs
        assert trio.run(RecordTally(site.folder / "me", site.manifest).read, view) == counted
        partial = dashboard_state_from_record(record, site.manifest).past
        assert (partial.head_round, partial.tally(LAST_ROUND)) == (LAST_ROUND, counted)
        assert dict(partial.rounds) == {number: past.rounds[number] for number in range(start.round, LAST_ROUND + 1)}


def test_commands_show_the_latest_rounds_and_say_what_the_record_lacks(site):
    rounds, audit, status = (run_json(site, command) for command in ("rounds", "audit", "status"))
    drop_until_merge(site, 2)
    assert [run_json(site, command) for command in ("rounds", "audit", "status")] == [rounds, audit, status]
    go_offline(site.folder)
    assert run_json(site, "rounds") == rounds | {"rounds": rounds["rounds"][2:]}
    assert run_json(site, "audit") == audit | {"rounds": audit["rounds"][2:], "checkpoint": {"first_round": 3}}
    assert run_json(site, "status")["contributions"] == status["contributions"]
    _, output, notice = site.run("status")
    assert f"{MERGES} rounds merged\nlatest model {audit['head']} (round {MERGES})" in output
    assert "The record begins at a checkpoint in round 3" in notice
    coverage = "covers only the rounds from the contract's round 3 on. It trusts the record's checkpoint"
    output = site.run("audit")[1]
    assert coverage in output
    assert "initial model" not in output
    assert site.run("report")[0] == 0
    page = (site.folder / "report/report.html").read_text().replace("&#39;", "'")
    assert coverage in page
    assert "each member's invitation" not in page
    assert "was not trained on" not in page


def test_contributions_before_the_checkpoint_are_unknown_and_not_zero(site):
    drop_until_merge(site, LAST_ROUND)  # The best model is that of round 11.
    go_offline(site.folder)
    assert site.run("report")[0] == 0
    with (site.folder / "report/members.csv").open(encoding="utf-8-sig") as file:
        assert [row["updates in the best model"] for row in csv.DictReader(file)] == ["unknown"]
    shutil.copytree(site.swarm.home("bob") / "models", site.folder / "me/models")
    assert run_json(site, "export")["contributions"] == []


def test_commands_give_the_same_if_old_rounds_are_not_in_memory(site, monkeypatch):
    def run_all():
        assert site.run("report", "--offline")[0] == 0
        files = [(site.folder / "report" / name).read_text() for name in ("rounds.csv", "members.csv", "audit.json")]
        commands = (["rounds"], ["rounds", "--csv", "-"], ["rounds", "--json"], ["audit"], ["audit", "--json"])
        return files, [site.run(*command, *source) for command in commands for source in ([], ["--offline"])]

    expected = run_all()
    monkeypatch.setattr(paged, "ITEMS_PER_PAGE", 1)
    monkeypatch.setattr(paged, "PAGES_IN_MEMORY", 2)
    monkeypatch.setattr("swarmp2p.control.chain.history.FIRST_WINDOW_BLOCKS", 2)
    monkeypatch.setattr("swarmp2p.control.chain.history.LOGS_PER_WINDOW", 4)
    assert run_all() == expected


def alter_a_metric(lines):
    log, _ = find(lines, "Updated")
    log["data"] = with_other_metric(log["data"])


@pytest.mark.parametrize(
    "damage",
    [
        lambda lines: lines[1]["checkpoint"]["state"].update(merged_rounds=1),
        lambda lines: lines[1]["checkpoint"]["tally"].update(merges=1),
        lambda lines: lines[1]["logs"].pop(0),
        lambda lines: lines[1].pop("checksum"),
        lambda lines: lines[1].pop("checkpoint"),
        lambda lines: lines.pop(1),
        lambda lines: lines.pop(2),
        lambda lines: lines.append(lines[1]),
        alter_a_metric,
    ],
)
def test_a_damaged_record_with_a_checkpoint_fails_the_audit(site, damage):
    drop_until_merge(site, 2)
    site.edit(damage)
    assert site.run("audit", "--offline")[0] == 3


def test_the_chain_contradicts_an_altered_record_with_a_checkpoint(site):
    drop_until_merge(site, 2)
    site.edit(alter_a_metric)
    assert [site.run(command)[0] for command in ("audit", "rounds")] == [3, 3]


def test_a_checkpoint_never_hides_damage_and_proves_nothing_to_another_site(site):
    text = site.path.read_bytes()
    site.edit(alter_a_metric)
    altered = site.path.read_bytes()
    with pytest.raises(RecordInvalid, match="fails the audit"):
        drop_old_rounds(site.path, site.manifest, 0)
    assert site.path.read_bytes() == altered
    site.path.write_bytes(text)
    drop_until_merge(site, 2)
    with pytest.raises(RecordInvalid, match="does not prove the rounds before round 3"):
        site.load()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_member_with_a_storage_limit_keeps_the_newest_rounds(tmp_path, chain_url, monkeypatch, caplog, is_damaged):
    sizes = []
    keep_within_limit = history_recorder.HistoryRecorder._keep_within_limit

    async def measure(recorder, writer):
        if is_damaged and not sizes:  # The first event is no longer that of round 1.
            path.write_text(path.read_text().replace(f'"0x{1:064x}"', f'"0x{2:064x}"', 1))
        sizes.append(writer.size)
        await keep_within_limit(recorder, writer)

    async def train(swarm):
        options = swarm.options("bob") | {"max_storage_mb": 1}
        async with SwarmPeer.open(swarm.manifest, learner=Scored(1.0, SIZE), weight=10, **options) as peer:
            peer.context.record.require()  # Each round waits for the record.
            return await peer.run()

    monkeypatch.setattr(history_recorder.HistoryRecorder, "_keep_within_limit", measure)
    monkeypatch.setattr(history_recorder, "RECORD_INTERVAL", 0.01)
    monkeypatch.setattr(storage_limit, "MIN_RECORDED_ROUNDS", 12)
    with local_swarm(START, ["bob"], rounds=MERGES, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        manifest = load_manifest(swarm.manifest)
        path = record_path(swarm.home("bob"), manifest)
        result = trio.run(train, swarm)
    record = load_own_record(path, manifest)
    assert (record.is_complete, record.history.view.merged_rounds) == (True, MERGES)
    assert record.audit.first_round > MERGES / 2
    assert max(sizes) < 12 * storage_limit.RECORD_BYTES_PER_UPDATE
    assert ("It was deleted to stay within max_storage_mb" in caplog.text) == is_damaged
    assert is_damaged or [each.merges for each in result.contributions] == [MERGES]


@pytest.mark.parametrize("masks", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_member_that_comes_to_an_old_swarm_begins_at_its_present_round(tmp_path, chain_url, monkeypatch, masks):
    names = ["alice", "bob", "carol"] if masks else ["alice", "bob"]
    learners = {name: Scored(number, SIZE) for number, name in enumerate(names)}
    learners["alice"].hold_at = 4
    peers = {}

    async def train(swarm, name):
        async with SwarmPeer.open(swarm.manifest, learner=learners[name], weight=10, **swarm.options(name)) as peer:
            peers[name] = peer
            await peer.run()

    async def lose_records(swarm):
        try:
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(train, swarm, name)
                await wait_until(lambda: learners["alice"].intervals == 4)
                has_recorded.set()  # To the recorders, three rounds have passed without them.
                await wait_until(lambda: all(each.context.record.view for each in peers.values()))
                learners["alice"].go_on.set()
        finally:
            learners["alice"].go_on.set()

    async def run_late(recorder):
        await has_recorded.wait()
        await wait_until(lambda: recorder._ctx.view.merged_rounds == 3)
        await run(recorder)

    run, has_recorded = history_recorder.HistoryRecorder.run, trio.Event()
    monkeypatch.setattr(history_recorder.HistoryRecorder, "run", run_late)
    monkeypatch.setattr(history_recorder, "MAX_UPDATES_FROM_CHAIN", 4)
    terms = {"metric": "accuracy", "grace": 600} | ({"rule": "weighted_mean;wire=masked"} if masks else {})
    with local_swarm(START, names, rounds=5, folder=tmp_path, rpc=chain_url, **terms) as swarm:
        manifest = load_manifest(swarm.manifest)
        trio.run(lose_records, swarm)
    whole, late = (load_own_record(record_path(swarm.home(name), manifest), manifest) for name in names[:2])
    assert whole.history.checkpoint is None
    assert late.audit.rounds == whole.audit.rounds[3:]
    assert (late.is_complete, late.lineage, late.best) == (True, whole.lineage, whole.best)
    state = dashboard_state_from_record(late, manifest)
    tally, summary = state.count_merges(), state.summarize()
    assert (tally.merges, tally.uncounted_merges) == (2, 3)
    assert "The record begins at a checkpoint in round 4" in str(build_swarm_overview(state)["notices"])
    assert build_metric_curves(state)["training_rounds"][-1] >= 4
    assert build_models_page(state, None, 10)["total"] == 2
    numbers = [summary.round_of_model(each.round) for each in whole.audit.rounds]
    assert numbers == ([None, None, 3, 4, 5] if masks else [1, 2, 3, 4, 5])


@pytest.mark.parametrize("archive", sorted(RELEASED.glob("*.tar.xz")), ids=lambda path: path.name)
def test_a_released_record_with_a_checkpoint_gives_the_same_results(archive, tmp_path, capsys):
    with tarfile.open(archive) as files:
        files.extractall(tmp_path, filter="data")
    for command in ("audit", "rounds"):
        capsys.readouterr()
        assert swarmp2p(tmp_path, command, "--home", "me", "--offline", "--json") == 0
        stored, found = json.loads((tmp_path / f"{command}.json").read_text()), json.loads(capsys.readouterr().out)
        for before, now in zip(stored["rounds"], found["rounds"], strict=True):
            assert before.items() <= now.items()
