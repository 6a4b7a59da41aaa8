"""A migration that is killed before any one of its changes to the disk loses nothing, and the next run completes it."""

import itertools
import os
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from interop.compatibility.test_released_tables import unpack
from swarmp2p import read_table
from swarmp2p.common.home import key_of
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.migration import OLD_ORDERS_FILE, migrate_home
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.table_migration import migrate_tables

RELEASED = Path(__file__).parents[1] / "released"


def migrate_founder(folder):
    home = folder / ".swarmp2p"
    records = FounderRecords(home, key_of(home))
    migrate_home(home, records, load_manifest(folder / "swarm.toml").contract)
    return records.roster.current


def migrate_project(site):
    migrate_tables(ProjectDir(site / "heart"), site / "heart/me")


def kill_before_change(number, folder):
    """Kill this process when it is about to create, replace or delete a file in `folder` for the `number`th time."""
    changes = itertools.count(1)

    def audit(event, arguments):
        is_write = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        is_change = (is_write or event in ("os.rename", "os.remove")) and str(arguments[0]).startswith(folder)
        if is_change and next(changes) == number:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(audit)


def kill_at_every_change(migrate, original):
    """Yield a copy of `original` after each possible kill, and at last one after an undisturbed migration."""
    for number in itertools.count(1):
        folder = shutil.copytree(original, original.with_name(f"killed-{number}"), symlinks=True)
        code = subprocess.call(
            [sys.executable, "-m", __name__, migrate.__name__, str(number), folder], cwd=RELEASED.parents[1]
        )
        assert code in (0, -signal.SIGKILL)
        yield folder
        if code == 0:
            assert number > 4
            return


def test_a_founder_keeps_its_members_and_orders(tmp_path):
    original = unpack(RELEASED / "fleets_with_orders/a5528a94.tar.xz", tmp_path) / "founder"
    expected = migrate_founder(shutil.copytree(original, tmp_path / "undisturbed", symlinks=True))
    assert (len(expected.admissions), len(expected.revoked), len(expected.orders)) == (3, 1, 1)
    for folder in kill_at_every_change(migrate_founder, original):
        roster = migrate_founder(folder)
        assert not (folder / ".swarmp2p" / OLD_ORDERS_FILE).exists()
        assert [replace(order, id=0) for order in roster.orders] == [replace(order, id=0) for order in expected.orders]
        assert {entry.fact for entry in roster.entries.values()} - {*roster.orders} == {
            entry.fact for entry in expected.entries.values()
        } - {*expected.orders}


def test_a_project_keeps_its_guessed_codes_and_encoding(tmp_path):
    site = unpack(RELEASED / "table_projects/f080f565.tar.xz", tmp_path) / "partner"
    (site / "patients.csv").write_text((site / "patients.csv").read_text(), encoding="utf-16")
    migrate_project(undisturbed := shutil.copytree(site, tmp_path / "undisturbed", symlinks=True))
    for killed in kill_at_every_change(migrate_project, site):
        migrate_project(killed)
        rows = read_table(killed / "heart/data/patients.csv", killed / "heart/program/data.toml")
        assert rows.to_csv(index=False) == (site / "read.csv").read_text()
        assert (killed / "own.toml").read_text() == (undisturbed / "own.toml").read_text()


if __name__ == "__main__":
    kill_before_change(int(sys.argv[2]), sys.argv[3])
    globals()[sys.argv[1]](Path(sys.argv[3]))
