"""The tally of a record resumes from its checkpoint, unless the history has changed."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmp2p.control.audit import record_file
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.audit.record_file import RecordEntry, encode_header, encode_rewind
from swarmp2p.control.audit.record_tally import RecordTally
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.peer.files.role_file import KnownRoles
from tests.control.chain.log_node import CONTRACT, make_log

MANIFEST = SimpleNamespace(chain_id=1, contract=CONTRACT, digest=bytes(32))
RELEASED = Path(__file__).parents[3] / "interop/released/contributions"
A = b"a" * 20
B = b"b" * 20


def merges(member, first, last, parent=None):
    """Return a line for each round, in whose block only `member` is merged."""
    lines = []
    for number in range(first, last + 1):
        model = number.to_bytes(32)
        logs = [
            make_log(number, "Updated", number, member, 0, model, 10, 0, 0),
            make_log(number, "Merged", number, model, 1, 0, parent if parent and number == first else number - 1),
            make_log(number, "Opened", number + 1, model, 3, 2) | {"blockHash": f"0x{member.hex()}{number:024x}"},
        ]
        lines.append(RecordEntry(logs, {}, confirmed=True).encode())
    return lines


async def count(home, lines, last, head=None):
    path = record_path(home, MANIFEST)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(b"".join([encode_header(MANIFEST, bytes(32)), *lines]))
    view = SimpleNamespace(round=last + 1, head_round=head or last, block_number=last)
    tally = await RecordTally(home, MANIFEST, saves=True).read(view)
    return tally and {bytes.fromhex(owner): member.merges for owner, member in tally.members.items()}


@pytest.mark.parametrize("archive", [None, *sorted(RELEASED.glob("*"))])
async def test_only_the_rounds_after_the_checkpoint_are_read(archive, tmp_path, monkeypatch):
    if archive is None:
        await count(tmp_path, merges(A, 1, 60), 60)
    else:
        shutil.copytree(archive, tmp_path, dirs_exist_ok=True)
        assert KnownRoles.read(tmp_path, CONTRACT) == KnownRoles({A: RoleNotice("finished", 40, 60)}, True)
    parse = record_file.parse_untrusted_json
    parsed = []
    monkeypatch.setattr(record_file, "parse_untrusted_json", lambda line: parsed.append(line) or parse(line))
    assert await count(tmp_path, merges(A, 1, 62), 62) == {A: 62}
    assert len(parsed) == 4


def test_the_weight_of_a_limited_member_is_read_from_its_archive():
    assert KnownRoles.read(RELEASED.with_name("limited_roles"), CONTRACT).notices == {
        A: RoleNotice("limited", 1, 60, 240)
    }


async def test_a_changed_history_is_counted_again(tmp_path):
    start = merges(A, 1, 60)
    for lines, last, head, expected in [
        ([*start, *merges(B, 61, 62, parent=10)], 62, None, {A: 10, B: 2}),
        (start, 60, 20, {A: 20}),
        ([*start, encode_rewind(55), *merges(B, 56, 62)], 62, None, {A: 55, B: 7}),
        (merges(B, 1, 62), 62, None, {B: 62}),
        (start[:5], 62, None, None),
    ]:
        shutil.rmtree(tmp_path / "scans", ignore_errors=True)
        await count(tmp_path, start, 60)
        assert await count(tmp_path, lines, last, head) == expected


async def test_a_damaged_checkpoint_is_ignored(tmp_path):
    await count(tmp_path, merges(A, 1, 60), 60)
    (checkpoint,) = (tmp_path / "scans").iterdir()
    checkpoint.write_text(checkpoint.read_text().replace('"merges": 60', '"merges": 6'))
    assert await count(tmp_path, merges(A, 1, 60), 60) == {A: 60}
