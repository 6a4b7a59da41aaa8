"""The supervisor names the cause of each problem. interop/ runs it with the real program."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from pydantic import ValidationError

from swarmp2p.common.liveness import mark_running
from swarmp2p.control.validator import process, program
from swarmp2p.control.validator.departure import keep_node_running, require_replaceable, wait_for_commands
from swarmp2p.control.validator.diagnosis import assess_chain, find_problems
from swarmp2p.control.validator.health import ChainHealth, read_chain_health, tolerated_failures
from swarmp2p.control.validator.membership import choose_vote
from swarmp2p.control.validator.messages import Greeting
from swarmp2p.control.validator.monitor import RECURRENCE_TIME, ProblemLog
from swarmp2p.control.validator.node import GREETING_INTERVAL, Peer, ValidatorNode
from swarmp2p.core.errors import ChainUnreachable, ConfigError, QuotaExceeded
from tests.control.validator.statuses import status_of

NAMES = {f"0x{digit * 40}": name for digit, name in zip("1234", ["north", "south", "east", "west"], strict=True)}
NORTH, SOUTH, EAST, WEST = NAMES
GREETING = {"version": "0.2.0", "protocol": 2, "time": 0}


def peer(offset=0, **changes):
    return Peer(Greeting(**GREETING | changes), 1, offset)


def node_with(peers, status=None, **changes):
    network = SimpleNamespace(sites=lambda: NAMES, leavers=tuple)
    node = ValidatorNode(Path(), SimpleNamespace(address=bytes.fromhex(NORTH[2:])), program.Genesis(b"", b""), network)
    node.status = status or status_of(NAMES, **changes)
    node.peers = dict(zip([SOUTH, EAST, WEST], peers, strict=False))
    return node


@pytest.mark.parametrize(
    ("peers", "changes", "expected"),
    [
        ([peer(), peer(8)], {}, None),
        ([peer()], {}, "cannot reach those of east and west"),
        ([peer(), peer(signs=False)], {}, "those of west; no votes come from the running nodes of east"),
        ([peer()] * 3, {"caught_up": True, "voting": [NORTH, WEST]}, "running nodes of east and south"),
        ([peer()] * 3, {"waiting": 19}, None),
        ([peer()] * 3, {"waiting": 20}, "no block has followed"),
        ([peer(600), peer(601), peer()], {}, "This machine's clock is about 10 minutes behind"),
        ([peer(), peer(), peer(20)], {}, "The clock of west is more than 8 s ahead of"),
        (
            [peer(), peer(version="0.2.1")],
            {},
            "east runs swarmp2p-validator 0.2.1, and this site runs 0.2.0. They work",
        ),
        ([peer(), peer(), peer(version="0.3.0", protocol=3)], {}, "They cannot work together"),
        ([peer()] * 3, {"recovering": True}, "restored from a backup"),
        ([peer()] * 3, {"signed_twice": [WEST]}, "west signed conflicting votes"),
        ([peer()] * 3, {"over_quota": [EAST]}, "of east are delayed"),
        ([peer()] * 3, {"block_time": 600}, "from the future"),
    ],
)
def test_each_problem_gets_one_message_with_its_cause(peers, changes, expected):
    node = node_with(peers, **changes)
    assert [expected in text for text in find_problems(node, NAMES).values()] == [True] * bool(expected)


@pytest.mark.parametrize(
    ("answers", "spare", "outlook"),
    [(3, 1, "without any 1 of them"), (2, 0, "from west, and survives no further loss"), (1, -1, "has stopped")],
)
def test_health_says_which_failures_the_chain_survives_now(answers, spare, outlook):
    health = assess_chain(node_with([peer()] * answers), NAMES, [])
    assert outlook in health.summary
    assert {name: value for name, _, value in health.gauges()}["chain_spare_validators"] == spare
    assert health.depends_on(SOUTH) == (spare == 0)


async def test_single_validator_can_leave_only_while_its_successor_runs(tmp_path, nursery, autojump_clock):
    def publish(*peers):
        assess_chain(node_with(peers, status_of([NORTH, SOUTH, EAST])), NAMES, []).save(directory)

    (directory := tmp_path / "validator/chain").mkdir(parents=True)
    with mark_running(directory):
        publish(peer())
        await require_replaceable(tmp_path)
        publish()
        assert "stops without that site" in read_chain_health(tmp_path).summary
        with pytest.raises(ConfigError, match="take over"):
            await require_replaceable(tmp_path)

        async def hear_of_a_new_node():
            await trio.sleep(GREETING_INTERVAL)
            publish(peer())

        nursery.start_soon(hear_of_a_new_node)
        await require_replaceable(tmp_path)
    assert read_chain_health(tmp_path) is None


@pytest.mark.parametrize(
    ("registered", "running", "expected"),
    [(3, [EAST], [EAST]), (3, [WEST], None), (4, [SOUTH, EAST], [SOUTH, EAST, WEST]), (4, [EAST, WEST], None)],
)
def test_leaving_validator_never_makes_an_absent_site_the_only_one(registered, running, expected):
    assert choose_vote(status_of([*NAMES][:registered]), NORTH, [SOUTH, EAST, WEST], running) == expected


@pytest.mark.parametrize(("waiting", "voting"), [(0, [NORTH, SOUTH]), (10, [NORTH])])
def test_validator_behind_other_nodes_counts_until_its_vote_is_overdue(waiting, voting):
    indirect = Peer(Greeting(**GREETING), 1, 0, is_indirect=True)
    assert node_with([indirect, peer()], caught_up=True, voting=[NORTH], waiting=waiting).voting == voting


def test_node_without_a_quorum_is_readable_once_it_has_its_peers_blocks():
    behind, current = (node_with([peer(height=height)], syncing=True, caught_up=True) for height in (2, 1))
    assert (behind.can_read, current.can_read, current.is_ready) == (False, True, False)


async def test_node_outlasts_the_command_that_waits_for_its_receipt(tmp_path, autojump_clock):
    (directory := tmp_path / "validator/chain").mkdir(parents=True)
    ChainHealth("").save(directory)
    with mark_running(directory), keep_node_running(tmp_path), trio.move_on_after(10) as scope:
        await wait_for_commands(directory)
    assert scope.cancelled_caught
    await wait_for_commands(directory)


@pytest.mark.parametrize("change", [{"version": "\x1b[2J"}, {"vote": "0x1"}, {"identity": "0x00\n"}, {"height": 2**63}])
def test_greeting_that_the_program_could_not_parse_is_refused(change):
    with pytest.raises(ValidationError):
        Greeting(**GREETING | change)


def test_chain_id_equals_that_of_the_go_tests():
    genesis = program.Genesis(b"\1".ljust(20, b"\0"), b"\2".ljust(32, b"\0"))
    assert program.Genesis.parse(str(genesis)).chain_id == 475921400741679


def test_missing_or_mismatched_program_is_refused_with_a_hint(tmp_path, monkeypatch):
    monkeypatch.setattr(program, "find_program", lambda: None)
    with pytest.raises(ConfigError, match="Install the wheel swarmp2p-validator"):
        program.require_program()
    (other := tmp_path / "other").write_text("""#!/bin/sh\necho '{"version": "9.0", "protocol": 7}'""")
    other.chmod(0o700)
    monkeypatch.setattr(program, "find_program", lambda: str(other))
    with pytest.raises(ConfigError, match=r"version 9\.0 with protocol 7"):
        program.require_program()


async def test_exit_is_explained_unless_it_asks_for_a_restart(tmp_path, monkeypatch):
    async def run(script):
        async with process.run_program(["sh", "-c", script], tmp_path):
            await trio.sleep_forever()

    await run("exit 75")
    with pytest.raises(ChainUnreachable, match="has exited: no such block"):
        await run("echo 'Error: no such block'; echo more; exit 1")
    assert (tmp_path / process.LOG_FILE).read_text().endswith("more\n")
    monkeypatch.setattr(process, "MIN_FREE_BYTES", 2**62)
    with pytest.raises(QuotaExceeded, match="is full"):
        await run("exit 0")


async def test_a_problem_is_logged_once_although_it_changes_and_pauses(autojump_clock):
    warnings = []
    log = ProblemLog(warnings.append)
    for problems in (
        {"routes": "first pair"},
        {"routes": "second pair"},
        {},
        {"routes": "third pair", "clock": "late"},
    ):
        log.update(problems)
        await trio.sleep(RECURRENCE_TIME / 3)
    assert warnings == ["first pair", "late"]

    await trio.sleep(RECURRENCE_TIME)
    log.update({})
    log.update({"routes": "again"})
    assert warnings == ["first pair", "late", "again"]


@pytest.mark.parametrize(
    ("validators", "voting", "removed", "stops"),
    [
        ("a", "a", "a", True),
        ("a", "", "a", True),
        ("a", "a", "b", False),
        ("abcd", "abcd", "a", False),
        ("abcd", "abcd", "ab", True),
        ("abcd", "bcd", "a", False),
        ("abcd", "bcd", "b", True),
    ],
)
def test_the_chain_stops_without_the_validators_that_its_quorum_needs(validators, voting, removed, stops):
    spare = tolerated_failures(len(validators)) - len(validators) + len(voting)
    assert ChainHealth("", validators=[*validators], voting=[*voting], spare=spare).stops_without([*removed]) is stops
