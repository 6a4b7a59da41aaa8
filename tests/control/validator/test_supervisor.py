"""The supervisor names the cause of each problem. interop/ runs it with the real program."""

from types import SimpleNamespace

import pytest
import trio
from pydantic import ValidationError

from swarmp2p.control.validator import process, program
from swarmp2p.control.validator.diagnosis import describe_chain, find_problems
from swarmp2p.control.validator.messages import Greeting
from swarmp2p.control.validator.node import Peer
from swarmp2p.core.errors import ChainUnreachable, ConfigError, QuotaExceeded
from tests.control.validator.statuses import status_of

NAMES = {f"0x{digit * 40}": name for digit, name in zip("1234", ["north", "south", "east", "west"], strict=True)}
NORTH, SOUTH, EAST, WEST = NAMES
GREETING = {"version": "0.2.0", "protocol": 1, "time": 0}


def peer(offset=0, **changes):
    return Peer(Greeting(**GREETING | changes), 1, offset)


@pytest.mark.parametrize(
    ("peers", "changes", "expected"),
    [
        ([peer(), peer(8)], {}, None),
        ([peer()], {}, "cannot reach those of east and west"),
        ([peer(600), peer(601), peer()], {}, "This machine's clock is about 10 minutes behind"),
        ([peer(), peer(), peer(20)], {}, "The clock of west is more than 8 s ahead of"),
        (
            [peer(), peer(version="0.2.1")],
            {},
            "east runs swarmp2p-validator 0.2.1, and this site runs 0.2.0. They work",
        ),
        ([peer(), peer(), peer(version="0.3.0", protocol=2)], {}, "They cannot work together"),
        ([peer()] * 3, {"recovering": True}, "restored from a backup"),
        ([peer()] * 3, {"signed_twice": [WEST]}, "west signed conflicting votes"),
        ([peer()] * 3, {"over_quota": [EAST]}, "of east are delayed"),
        ([peer()] * 3, {"block_time": 600}, "from the future"),
    ],
)
def test_each_problem_gets_one_message_with_its_cause(peers, changes, expected):
    answers = dict(zip([SOUTH, EAST, WEST], peers, strict=False))
    node = SimpleNamespace(account=NORTH, sites={*NAMES}, status=status_of(NAMES, **changes), peers=answers)
    assert [expected in text for text in find_problems(node, NAMES).values()] == [True] * bool(expected)


def test_summary_says_which_failures_the_chain_survives():
    assert "stops without that site" in describe_chain(status_of([NORTH, SOUTH, EAST]), NAMES)
    assert "without any 1 of them" in describe_chain(status_of(NAMES), NAMES)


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
