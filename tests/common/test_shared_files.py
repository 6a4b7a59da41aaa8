"""Several writers of one file neither fail nor undo each other's changes."""

import errno
import fcntl
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from swarmp2p.common.files import open_atomic_write, write_atomically
from swarmp2p.common.member_names import read_names, with_names
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.core.errors import MessageRefused, QuotaExceeded
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_overlapping_writers_use_different_temporary_files(tmp_path):
    with open_atomic_write(tmp_path / "a", temporary=tmp_path / "a.tmp") as file:
        file.write(b"first")
        file.flush()
        write_atomically(tmp_path / "a", b"the second")
        assert contents(tmp_path) == {"a": b"the second", "a.tmp": b"first"}
    assert contents(tmp_path) == {"a": b"first"}


@pytest.mark.parametrize("has_locks", [True, False])
def test_the_leftover_of_a_killed_writer_does_not_stay(tmp_path, monkeypatch, has_locks):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", refuse)
    (tmp_path / "a.tmp").write_bytes(b"a long leftover")
    write_atomically(tmp_path / "a", b"new")
    assert contents(tmp_path) == {"a": b"new"}


def test_an_error_at_close_keeps_the_old_file(tmp_path, monkeypatch):
    close = os.close

    def close_on_full_share(descriptor):
        close(descriptor)
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    write_atomically(tmp_path / "a", b"old")
    with monkeypatch.context() as patch:
        patch.setattr(os, "close", close_on_full_share)
        with pytest.raises(QuotaExceeded):
            write_atomically(tmp_path / "a", b"new", flush=False)
    assert contents(tmp_path) == {"a": b"old"}


@pytest.mark.parametrize("flush", [True, False])
def test_the_temporary_file_stays_locked_until_it_is_renamed(tmp_path, monkeypatch, flush):
    rename = os.replace

    def rename_if_locked(source, destination):
        with open(source, "rb") as other, pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        rename(source, destination)

    monkeypatch.setattr(os, "replace", rename_if_locked)
    write_atomically(tmp_path / "a", b"new", flush=flush)
    assert contents(tmp_path) == {"a": b"new"}


def test_simultaneous_updates_are_all_kept(tmp_path):
    def update(number):
        with_names(tmp_path / "names.toml", {f"0x{number:040x}": f"site-{number}"})
        update_command_state(tmp_path / "state.json", lambda state: state | {str(number): True})

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(update, range(1, 25)))
    assert len(read_names(tmp_path / "names.toml")) == len(read_saved_command_state(tmp_path / "state.json")) == 24


def test_an_update_does_not_revive_a_renewed_or_revoked_ticket(tmp_path):
    store = TicketStore(tmp_path)
    voided = store.put(IssuedInvitationTicket("south", 1, 1))
    renewed = store.put(IssuedInvitationTicket("south", 1, 1))
    with pytest.raises(MessageRefused):
        store.put(replace(voided, holder="ab"), is_update=True)
    assert store.all() == {"south": renewed}
    store.remove("south")
    with pytest.raises(MessageRefused):
        store.put(replace(renewed, holder="ab"), is_update=True)
    assert not store.all()
