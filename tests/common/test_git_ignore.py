"""Directories of secrets stay out of `git add .`, and the user's own files do not."""

import subprocess
from pathlib import Path

import pytest

from swarmp2p import BlockingSwarmPeer
from swarmp2p.common import git_ignore
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key, save_key
from swarmp2p.fleet.tickets import FleetTickets, TicketRequest
from tests.peer.guest_support import member, real_peers


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "-q"], check=True)


def addable_files():
    command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()


def test_new_homes_key_directories_and_fleet_tickets_are_ignored():
    Home.open("state/0").close()
    Path("empty").mkdir()
    save_key(Key.generate(), "empty/key")
    save_key(Key.generate(), "keys/owner.json")
    fleet = FleetTickets(Path(), Path("state/0"), lambda _: None)
    fleet.store(fleet.plan(TicketRequest(["press"])))
    fleet.write_files("machines", Key.generate(), ["/ip4/127.0.0.1/tcp/4001"])
    assert Path("tickets/press.ticket").exists()
    assert addable_files() == []


@pytest.mark.integration
@real_peers
def test_a_used_home_of_an_earlier_release_is_ignored_once_it_is_opened(chain_url):
    with BlockingSwarmPeer.create(metric="accuracy", **member("home"), members=1, rounds=1, rpc=chain_url) as founder:
        founder.ticket("south")
        founder.run()
    assert addable_files() == []
    Path("home/.gitignore").unlink()
    assert "home/key" in addable_files()
    Home.open("home").close()
    assert addable_files() == []


@pytest.mark.parametrize("folder", [".", "app"])
def test_a_home_that_is_also_the_users_directory_ignores_only_the_secrets(folder):
    Path(folder).mkdir(exist_ok=True)
    Path(folder, "train.py").touch()
    Home.open(folder).close()
    names = {Path(file).name for file in addable_files()}
    assert "train.py" in names
    assert "key" not in names


def test_an_empty_working_directory_counts_as_the_users(monkeypatch):
    Path("new").mkdir()
    monkeypatch.chdir("new")
    Home.open(".").close()
    Path("train.py").touch()
    assert "train.py" in addable_files()
    assert "key" not in addable_files()


def test_the_users_gitignore_is_kept_and_a_single_key_adds_none():
    Path("home").mkdir()
    Path("home/.gitignore").write_text("mine\n")
    Home.open("home").close()
    assert Path("home/.gitignore").read_text() == "mine\n"
    save_key(Key.generate(), "owner.key")
    assert not Path(".gitignore").exists()


def test_a_directory_that_refuses_the_file_still_opens(monkeypatch):
    def refuse(*_):
        raise OSError(30, "Read-only file system")

    monkeypatch.setattr(git_ignore, "write_new_private_file", refuse)
    Home.open("home").close()
    assert not Path("home/.gitignore").exists()
