"""Locks and listening ports end with their process, and a file system without locks gives a helpful error."""

import errno
import fcntl
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import swarmp2p
from swarmp2p.common.home import Home
from swarmp2p.common.locks import open_locked
from swarmp2p.control.devchain.data_dirs import lock_data_dir
from swarmp2p.control.terms.document_store import BallotAndInvitationStore
from swarmp2p.core.errors import ConfigError, HomeLocked
from swarmp2p.ml.privacy.ledger import Ledger
from swarmp2p.sandbox.host_channel import ScratchDirectory

MEMBER = """
import os, sys, trio
from pathlib import Path
from swarmp2p.control.devchain.embedded.server import serve_chain
from swarmp2p.common.home import Home
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.ml.privacy.ledger import Ledger

async def main(folder):
    with Home.open(folder / "home") as home, Ledger("patients", folder).open():
        async with open_host(home.key.secret) as host, trio.open_nursery() as nursery:
            chain = await nursery.start(serve_chain, "127.0.0.1", 0, folder / "chain")
            ports = f"{host.multiaddrs()[0].split('/')[4]} {chain.url.rpartition(':')[2]}"
            if os.fork() == 0:  # Like a DataLoader worker, the child outlives its parent.
                try:
                    print(ports, flush=True)
                    sys.stdin.read()
                finally:
                    os._exit(0)
            await trio.sleep_forever()

trio.run(main, Path(sys.argv[1]))
"""


@pytest.mark.integration
def test_a_forked_worker_keeps_no_lock_or_port_of_a_killed_member(tmp_path):
    command = [sys.executable, "-c", MEMBER, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as member:
        try:
            ports = [int(port) for port in member.stdout.readline().split()]
            assert len(ports) == 2
            with pytest.raises(HomeLocked):  # The child has not released the lock of its living parent.
                Home.open(tmp_path / "home")
        finally:
            member.kill()
            member.wait()
        Home.open(tmp_path / "home").close()
        os.close(lock_data_dir(tmp_path / "chain"))
        os.close(open_locked(Ledger("patients", tmp_path).path, wait=False))
        for port in ports:
            socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.integration
def test_a_forked_process_keeps_a_descriptor_that_reuses_the_number_of_a_lock(tmp_path):
    program = """
import os, sys
from swarmp2p.common.locks import open_locked
os.close(lock := open_locked(sys.argv[1]))
assert os.dup(1) == lock
if os.fork() == 0:
    os.write(lock, b"written")
else:
    os.wait()
"""
    assert subprocess.check_output([sys.executable, "-c", program, tmp_path / "lock"]) == b"written"


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS])
@pytest.mark.parametrize(
    "lock",
    [
        Home.open,
        lock_data_dir,
        ScratchDirectory,
        lambda folder: Ledger("patients", folder).open().__enter__(),
        lambda folder: BallotAndInvitationStore(folder)._locked().__enter__(),
    ],
    ids=["home", "chain", "scratch", "ledger", "proposals"],
)
def test_a_file_system_without_locks_is_named_as_the_cause(tmp_path, monkeypatch, lock, code):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "flock", refuse)
    with pytest.raises(ConfigError, match="does not support locks") as caught:
        lock(tmp_path)
    assert str(tmp_path) in str(caught.value)
    assert "local disk" in caught.value.hint


@pytest.mark.integration
def test_every_lock_is_taken_by_the_locks_module():
    sources = Path(swarmp2p.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if re.search(r"\b(flock|lockf)\(", path.read_text("utf-8"))] == ["locks.py"]


SOCKETS_WITHOUT_INODES = """
import os, socket, stat
from swarmp2p.common.locks import exclude_descriptor_from_forks

fstat = os.fstat
os.fstat = lambda descriptor: os.stat_result([fstat(descriptor).st_mode, *[0] * 9])
ours, reused, apps = (socket.create_server(("127.0.0.1", 0)) for _ in range(3))
for sock in (ours, reused):
    exclude_descriptor_from_forks(sock.fileno())
os.dup2(apps.fileno(), reused.fileno())
if os.fork():
    os.wait()
else:
    print([stat.S_ISSOCK(fstat(sock.fileno()).st_mode) for sock in (ours, reused)])
"""


def test_a_fork_keeps_the_apps_socket_where_sockets_have_no_inode_as_on_macos() -> None:
    assert subprocess.check_output([sys.executable, "-c", SOCKETS_WITHOUT_INODES], text=True) == "[False, True]\n"
