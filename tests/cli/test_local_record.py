"""The local record of a swarm's history: how peers write it, and how commands read it without the chain."""

import json
import shutil
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import trio

from swarmp2p import BlockingSwarmPeer, SwarmPeer
from swarmp2p.control.audit import record_writer
from swarmp2p.control.audit.chain_data import read_chain_data
from swarmp2p.control.audit.record import ConfirmedHistory, load_record, record_path
from swarmp2p.control.audit.record_file import RecordInvalid, RecordMissing, RecordTooNew
from swarmp2p.control.audit.record_writer import RecordWriter
from swarmp2p.control.chain.history import event_name_of, read_logs
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.contract_events import Merged, Reported
from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.peer.record import history_recorder
from swarmp2p.peer.state.record_progress import RecordProgress
from swarmp2p.reporting.state import dashboard_state_from_record
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, LocalSwarm, local_swarm
from tests.cli.in_process import swarmp2p
from tests.cli.local_record_support import find
from tests.control.audit.record_support import read_record_file
from tests.peer.swarm_support import Average

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves the sockets of a closed host to the garbage collector.
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
ROUNDS, SIZE = 3, 8
START = {"mean": np.zeros(SIZE, np.float32)}


class Scored(Average):
    def evaluate(self):
        return 0.625


async def run_learner(swarm, name, on_round=None):
    async with SwarmPeer.open(swarm.manifest, learner=Scored(1.0, SIZE), weight=10, **swarm.options(name)) as peer:
        async for round_ in peer.rounds():
            if on_round is not None:
                await on_round(peer, round_)


@pytest.fixture(scope="module")
def swarm(tmp_path_factory, chain_url):
    async def both(swarm):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_learner, swarm, "alice")
            nursery.start_soon(run_learner, swarm, "bob")

    folder = tmp_path_factory.mktemp("swarm")
    with local_swarm(START, ["alice", "bob"], rounds=ROUNDS, folder=folder, rpc=chain_url, metric="accuracy") as swarm:
        trio.run(both, swarm)
        yield swarm


async def write_up_to(writer, last_block):
    while True:
        for logs in await writer.read_new_logs(last_block):
            await writer.append(logs)
        if not writer.has_more_blocks:
            return


@dataclass
class Site:
    """A folder with only the manifest and a copy of a member's record."""

    swarm: LocalSwarm
    folder: Path
    capsys: pytest.CaptureFixture

    def __post_init__(self):
        self.manifest = load_manifest(self.swarm.manifest)
        self.path = record_path(self.folder / "me", self.manifest)
        self.path.parent.mkdir(parents=True)
        shutil.copy(record_path(self.swarm.home("bob"), self.manifest), self.path)
        shutil.copy(self.swarm.manifest, self.folder / "swarm.toml")

    def run(self, *arguments):
        self.capsys.readouterr()
        code = swarmp2p(self.folder, *arguments, "--home", "me")
        return code, *self.capsys.readouterr()

    def edit(self, change):
        lines = [json.loads(line) for line in self.path.read_text().splitlines()]
        change(lines)
        self.path.write_text("".join(json.dumps(line) + "\n" for line in lines))

    def load(self):
        return load_record(self.path, self.manifest)

    def catch_up(self, last_block=None):
        async def write():
            async with RpcClient.of(self.manifest) as rpc:
                history = await read_chain_data(self.manifest)
                writer = RecordWriter(self.path, self.manifest, history.view.salt, rpc)
                writer.open()
                await write_up_to(writer, last_block or history.view.block_number)

        trio.run(write)


@pytest.fixture
def site(swarm, tmp_path, capsys):
    return Site(swarm, tmp_path, capsys)


def with_other_metric(data):
    assert f"{625_000:064x}" in data
    return data.replace(f"{625_000:064x}", f"{990_000:064x}")


@pytest.mark.parametrize("kept_lines", [None, 2, 0], ids=["whole record", "short record", "no record"])
def test_status_completes_the_contributions_from_the_chain(site, kept_lines):
    site.path.write_text("".join(site.path.read_text().splitlines(keepends=True)[:kept_lines]))
    status = json.loads(site.run("status", "--json")[1])
    assert [(each["merges"], each["merge_share"]) for each in status["contributions"]] == [(ROUNDS, 0.5)] * 2
    assert status["is_best_judged"]


def test_status_and_export_name_no_best_model_if_one_member_validates(tmp_path, chain_url, capsys):
    class Unscored(Average):
        def evaluate(self):
            return None

    async def both():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_learner, swarm, "alice")
            async with SwarmPeer.open(
                swarm.manifest, learner=Unscored(1.0, SIZE), weight=30, **swarm.options("bob")
            ) as peer:
                return await peer.run()

    with local_swarm(START, ["alice", "bob"], rounds=1, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        result = trio.run(both)
        assert sorted(each.merge_share for each in result.contributions) == [0.25, 0.75]
        for command in ("status", "export"):
            capsys.readouterr()
            assert swarmp2p(tmp_path, command, str(swarm.manifest), "--home", str(swarm.home("alice"))) == 0
            output = capsys.readouterr().out
            assert output.count("best model") == output.count("Too few members validate") == 1
            assert "in 1 of 1 merges, 75% of the weight for 75% of the data" in output


def test_each_peer_records_the_whole_history(swarm):
    manifest = load_manifest(swarm.manifest)
    online = trio.run(read_chain_data, manifest)
    assert sum(isinstance(event, Reported) for event in online.records) == 2
    for name in ("alice", "bob"):
        record = load_record(record_path(swarm.home(name), manifest), manifest)
        assert record.is_complete
        assert (record.history.records, record.history.results) == (online.records, online.results)
        assert record.lineage == (manifest.genesis, *(online.results[n].merged for n in range(1, ROUNDS + 1)))
        assert record.best == online.view.best
        assert dashboard_state_from_record(record, manifest, swarm.home(name)).past.mean_metric(ROUNDS) == 0.625


@pytest.mark.parametrize("command", ["rounds", "sites", "audit"])
def test_commands_give_the_same_figures_without_the_chain(site, command, monkeypatch):
    code, online, notice = site.run(command, "--json")
    assert (code, notice) == (0, "")

    def check(reason, *options):
        code, output, notice = site.run(command, "--json", *options)
        assert (code, output) == (0, online)
        assert f"{reason}.\nThe record ends in round {ROUNDS}, in which the swarm stopped." in notice

    async def refuse(*_, **__):
        raise ChainUnreachable("Cannot reach any blockchain node.")

    check(".jsonl", "--offline")
    monkeypatch.setattr(RpcClient, "call", refuse)
    check("the blockchain does not answer")
    manifest = site.folder / "swarm.toml"
    manifest.write_text("".join(line for line in manifest.read_text().splitlines(True) if not line.startswith("rpc")))
    check("swarm.toml names no blockchain node")


def test_the_report_has_the_same_data_and_labels_an_incomplete_record(site):
    assert site.run("report", "--out", "online")[0] == site.run("report", "--out", "offline", "--offline")[0] == 0
    for name in ("rounds.csv", "members.csv", "audit.json"):
        assert (site.folder / "online" / name).read_text() == (site.folder / "offline" / name).read_text()
    block = site.load().history.results[1].block_number
    site.path.unlink()
    site.catch_up(block)
    code, _, notice = site.run("report", "--offline")
    assert code == 0
    assert "The record is incomplete: it ends in round 2" in notice
    assert "The record is incomplete: it ends in round 2" in (site.folder / "report/report.html").read_text()


@pytest.mark.parametrize("event", ["Updated", "Reported"])
@pytest.mark.parametrize("forgery", ["event", "event and call", "call through a wallet"])
def test_an_altered_metric_gives_exit_code_3(site, event, forgery):
    def alter(lines):
        log, transaction = find(lines, event)
        log["data"] = with_other_metric(log["data"])
        if forgery == "event and call":
            transaction["input"] = with_other_metric(transaction["input"])
        if forgery == "call through a wallet":
            transaction["to"] = "0x" + "11" * 20

    site.edit(alter)
    with pytest.raises(RecordInvalid, match="transaction"):
        site.load()
    assert [site.run(command, "--offline")[0] for command in ("audit", "rounds")] == [3, 3]


def test_a_node_that_alters_a_metric_fails_the_audit(site, monkeypatch):
    call = RpcClient.call

    async def lie(self, method, *params, **options):
        result = await call(self, method, *params, **options)
        if method == "eth_getLogs":
            log = [log for log in result if event_name_of(log) == "Updated"][-3]
            log["data"] = with_other_metric(log["data"])
        return result

    monkeypatch.setattr(RpcClient, "call", lie)
    code, _, error = site.run("rounds")
    assert code == 3
    assert "The blockchain contradicts the local record" in error
    site.path.unlink()
    code, output, _ = site.run("audit")
    assert code == 3
    assert "compared with the signed transaction: expected 625000, found 990000" in output


def test_only_confirmed_entries_contradict_the_chain(site):
    def alter(lines):
        log, _ = find(lines, "Reported")
        log["data"] = with_other_metric(log["data"])

    site.edit(alter)
    assert site.run("audit")[0] == 3
    site.edit(lambda lines: lines[-1].update(confirmed=False))
    assert site.run("audit")[0] == 0


def test_a_lagging_node_does_not_contradict_the_record(site):
    history, confirmed = site.load().history, ConfirmedHistory.read(site.path, site.manifest)
    events = [
        event for event, block in zip(confirmed.events, confirmed.blocks, strict=True) if block < confirmed.blocks[-1]
    ]
    behind = replace(history.view, block_number=confirmed.blocks[-1] - 1)
    assert confirmed.is_ahead_of(behind)
    assert confirmed.find_contradiction(behind, events) is None
    assert confirmed.find_contradiction(history.view, events).found == "none on the blockchain"


def test_a_write_that_stops_at_any_byte_is_ignored_and_repaired(site):
    whole, events = site.path.read_bytes(), site.load().history.records
    ends = [index + 1 for index, byte in enumerate(whole) if byte == ord("\n")]
    for size in sorted({0, 1, ends[0], ends[0] + 9, ends[1] - 1, ends[1], ends[-2] + 1, ends[-1] - 1}):
        site.path.write_bytes(whole[:size])
        if size < ends[1]:
            with pytest.raises(RecordMissing):
                site.load()
        else:
            prefix = site.load().history.records
            assert prefix == events[: len(prefix)]
        site.catch_up()
        assert site.load().history.records == events


def test_entries_of_replaced_blocks_are_withdrawn(site):
    events = site.load().history.records
    site.path.unlink()
    for merged in (event for event in events if isinstance(event, Merged)):
        site.catch_up(merged.block_number)

    def move_to_another_fork(lines):
        for log in (log for line in lines[2:] for log in line["logs"]):
            log["blockHash"] = "0x" + "ab" * 32
        log, _ = find(lines, "Updated")
        log["data"] = with_other_metric(log["data"])

    site.edit(move_to_another_fork)
    before = site.path.read_bytes()
    site.catch_up()
    assert site.path.read_bytes().startswith(before + b'{"rewind":1}\n')
    assert site.load().history.records == events


@pytest.mark.parametrize(
    "damage",
    [
        lambda lines: lines[0].update(manifest="0x" + "00" * 32),
        lambda lines: lines[0].update(salt="0x" + "00" * 32),
        lambda lines: lines.append(lines[-1]),
        lambda lines: lines.append([]),
        lambda lines: lines.append({"rewind": -1}),
        lambda lines: lines[-1].update(logs=[]),
        lambda lines: lines[-1].update(transactions={}),
        lambda lines: find(lines, "Merged")[0].update(data="0x00"),
        lambda lines: find(lines, "Enrolled")[1].update(to="0x" + "11" * 20, input="0x"),
    ],
)
def test_a_damaged_or_unprovable_record_is_rejected(site, damage):
    site.edit(damage)
    with pytest.raises(RecordInvalid):
        site.load()


def test_a_damaged_record_is_kept_and_rebuilt_but_a_newer_one_is_left_alone(site):
    site.edit(lambda lines: lines.append([]))
    site.catch_up()
    assert site.load().is_complete
    assert len([*site.path.parent.glob("*.old")]) == 1
    site.edit(lambda lines: lines[0].update(version=3))
    with pytest.raises(RecordTooNew):
        site.catch_up()


def test_a_catch_up_in_small_windows_records_everything(site, monkeypatch):
    monkeypatch.setattr(record_writer, "FIRST_WINDOW_BLOCKS", 1)
    monkeypatch.setattr(record_writer, "RESCANNED_BLOCKS", 1)
    events = site.load().history.records
    site.path.unlink()
    site.catch_up()
    assert len(read_record_file(site.path, site.manifest).entries) > 1
    assert site.load().history.records == events


def test_empty_blocks_are_scanned_again_only_after_a_reorganization(site):
    file, starts, fork = read_record_file(site.path, site.manifest), [], "a"
    end = file.entries[-1].block

    async def call(method, query, *_):
        if method == "eth_getBlockByNumber":
            return {"hash": fork + query}
        starts.append(int(query["fromBlock"], 16))
        return [file.entries[-1].logs[-1] | {"logIndex": "0x0"}] if starts[-1] == end else []

    writer = RecordWriter(site.path, site.manifest, file.salt, SimpleNamespace(call=call, blocks_at_once=10))
    writer.open()
    trio.run(write_up_to, writer, end + 5000)
    starts.clear()
    trio.run(write_up_to, writer, end + 5010)
    assert len(starts) < 10
    fork = "b"
    trio.run(write_up_to, writer, end + 5020)
    assert end in starts


@pytest.mark.parametrize("replaced", [1, 2, 3])
def test_a_reorganization_may_be_deeper_than_the_entries_in_memory(site, monkeypatch, replaced):
    monkeypatch.setattr("swarmp2p.control.audit.record_writer.MAX_ENTRIES_IN_MEMORY", 2)
    monkeypatch.setattr("swarmp2p.control.audit.record_writer.LOGS_PER_ENTRY", 1)
    view = site.load().history.view
    site.path.unlink()

    async def write_and_reorganize():
        async with RpcClient.of(site.manifest) as rpc:
            writer = RecordWriter(site.path, site.manifest, view.salt, rpc)
            writer.open()
            await write_up_to(writer, view.block_number)
        assert len(writer._ends) == 2
        kept = read_record_file(site.path, site.manifest).entries[:-replaced]
        hashes = {hex(entry.block): entry.logs[-1]["blockHash"] for entry in kept}

        async def call(method, number, *_):
            return {"hash": hashes.get(number, "replaced")}

        writer._rpc = SimpleNamespace(call=call)
        assert await writer.read_new_logs(kept[-1].block) == []
        assert read_record_file(site.path, site.manifest).entries == kept

    trio.run(write_and_reorganize)


def test_windows_do_not_grow_while_they_are_full_of_logs(site, monkeypatch):
    for name in ("FIRST_WINDOW_BLOCKS", "RESCANNED_BLOCKS", "LOGS_PER_WINDOW"):
        monkeypatch.setattr(f"swarmp2p.control.audit.record_writer.{name}", 1)
    monkeypatch.setattr("swarmp2p.control.chain.history.LOGS_PER_WINDOW", 1)
    history = site.load().history
    site.path.unlink()

    async def write():
        async with RpcClient.of(site.manifest) as rpc:
            writer = RecordWriter(site.path, site.manifest, history.view.salt, rpc)
            writer.open()
            await write_up_to(writer, history.view.block_number)

    trio.run(write)
    entries = read_record_file(site.path, site.manifest).entries
    assert max(len({log["blockNumber"] for log in entry.logs}) for entry in entries) <= 2
    assert site.load().history.records == history.records


def test_a_record_may_be_replaced_while_it_is_written(site):
    whole, history = site.path.read_bytes(), site.load().history
    site.path.unlink()

    async def write():
        async with RpcClient.of(site.manifest) as rpc:
            writer = RecordWriter(site.path, site.manifest, history.view.salt, rpc)
            writer.open()
            await write_up_to(writer, history.results[1].block_number)
            entries = await writer.read_new_logs(history.view.block_number)
            site.path.write_bytes(whole)
            with pytest.raises(OSError, match="has changed"):
                await writer.append(entries[0])
            await write_up_to(writer, history.view.block_number)
            assert writer.is_stopped

    trio.run(write)
    assert site.path.read_bytes() == whole


def test_all_callers_wait_for_one_completion_whose_failure_is_reported(site, caplog):
    context = SimpleNamespace(view=site.load().history.view, settings=LOCAL_SETTINGS, record=RecordProgress())
    recorder, attempts = history_recorder.HistoryRecorder(context, trio.lowlevel.checkpoint), []

    async def fail(_):
        await trio.sleep(0.01)
        attempts.append(1)
        raise ChainUnreachable("The node is down.")

    async def complete():
        await recorder.complete()
        assert attempts == [1]

    async def both():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(complete)
            nursery.start_soon(complete)

    recorder._writer, recorder._record_current_state = SimpleNamespace(is_stopped=True), fail
    trio.run(both)
    assert caplog.text.count("Could not complete the local record") == 1


def test_an_unrelated_node_error_does_not_lower_the_block_limit():
    async def call(*_):
        raise JsonRpcResponseError("eth_getLogs", -32000, "busy", b"")

    rpc = SimpleNamespace(call=call, blocks_at_once=500)
    with pytest.raises(JsonRpcResponseError):
        trio.run(read_logs, rpc, bytes(20), [], 0, 100)
    assert rpc.blocks_at_once == 500


def test_the_recorded_model_stays_until_the_record_advances(tmp_path, chain_url, monkeypatch):
    monkeypatch.setattr(history_recorder, "RECORD_INTERVAL", 3600.0)
    held = []

    async def look(peer, round_):
        held.append(peer.context.content.has(manifest.genesis))

    settings = replace(LOCAL_SETTINGS, keep_rounds=0)
    with local_swarm(
        START, ["alice"], rounds=4, folder=tmp_path, rpc=chain_url, settings=settings, metric="accuracy"
    ) as swarm:
        manifest = load_manifest(swarm.manifest)
        trio.run(run_learner, swarm, "alice", look)
    path = record_path(swarm.home("alice"), manifest)
    assert not any(event_name_of(log) == "Merged" for log in read_record_file(path, manifest).entries[0].logs)
    assert held[:3] == [True] * 3
    assert load_record(path, manifest).is_complete
    assert not (swarm.home("alice") / "content/objects" / manifest.genesis.hex()).exists()


def test_closing_a_blocking_peer_completes_the_record(swarm, monkeypatch):
    monkeypatch.setattr(history_recorder.HistoryRecorder, "run", staticmethod(trio.sleep_forever))
    manifest = load_manifest(swarm.manifest)
    path = record_path(swarm.home("alice"), manifest)
    path.unlink()
    with BlockingSwarmPeer.open(swarm.manifest, learner=None, **swarm.options("alice")) as peer:
        while not peer._peer.context.record.heads:  # Wait until the record is open.
            peer.status()
    assert load_record(path, manifest).is_complete


def test_a_peer_of_a_study_reports_a_round_only_once_its_record_has_it(tmp_path, chain_url, monkeypatch):
    async def train(swarm):
        manifest = load_manifest(swarm.manifest)
        path = record_path(swarm.home("alice"), manifest)
        async with SwarmPeer.open(
            swarm.manifest, learner=Scored(1.0, SIZE), weight=10, **swarm.options("alice")
        ) as peer:
            peer.context.record.require()
            return [len(load_record(path, manifest).lineage) > round_.merged_rounds async for round_ in peer.rounds()]

    monkeypatch.setattr(history_recorder, "RECORD_INTERVAL", 3600)
    with local_swarm(START, ["alice"], rounds=ROUNDS, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        assert trio.run(train, swarm) == [True] * ROUNDS


def test_no_update_is_pending_after_the_stop(site):
    assert any(each["waited_for"] for each in json.loads(site.run("status", "--json")[1])["members"])
    assert "update pending" not in site.run("status")[1]
