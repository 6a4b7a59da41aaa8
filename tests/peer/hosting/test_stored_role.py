"""Real members keep their duties after a restore, name a lost file, and take the commands' options like Python's."""

import shutil
import socket
from functools import partial

import pytest

from swarmp2p import BlockingSwarmPeer, ConfigError
from swarmp2p.peer.connections.ipfs import kubo_store_factory
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from tests.cli.in_process import swarmp2p
from tests.peer.guest_support import real_peers
from tests.peer.hosting.test_create_and_join import member

pytestmark = [pytest.mark.integration, real_peers]
BACKUP_OF_0_3_0 = ("key", "swarm.toml", "swarm.names.toml", "invitation.json")


def make_learner():
    return member("unused")["learner"]


def test_a_restored_member_obeys_an_order_that_the_command_gives_for_an_app(tmp_path, chain_url, capsys):
    north, lost, south = (tmp_path / name for name in ("north", "lost", "south"))
    create = partial(BlockingSwarmPeer.create, members=2, rounds=None, every=1, metric="loss", rpc=chain_url)
    fleet = partial(swarmp2p, tmp_path, "fleet", "--home")
    with create(**member(north)) as founder:
        with BlockingSwarmPeer.join(founder.ticket("south"), **member(lost)) as peer:
            next(iter(peer.models()))
        south.mkdir(mode=0o700)
        for name in BACKUP_OF_0_3_0:
            shutil.copy2(lost / name, south)
        with BlockingSwarmPeer.open(south / "swarm.toml", **member(south)) as peer:
            assert fleet("south", "--stop") == 1
            assert "founder's --home" in capsys.readouterr().err
            assert fleet("north", "--stop", "--members") == 0
            assert "south" in capsys.readouterr().out
            assert peer.run().reason == "vote"
        assert fleet("north", "--replace", "south") == 0
        assert str(north / "tickets") in capsys.readouterr().out
        written = InvitationTicket.read((north / "tickets/south.ticket").read_text())
        assert written.secret == InvitationTicket.read(founder.ticket("south")).secret

    for home, start, own_file in [(north, create, "node.json"), (lost, BlockingSwarmPeer.join, "device.json")]:
        for name in (own_file, "key", "roster.json", "swarm.toml"):
            removed = (home / name).rename(tmp_path / "removed")
            for entry_point in (start, partial(BlockingSwarmPeer.open, home / "swarm.toml")):
                with pytest.raises(ConfigError, match=str(home / name)):
                    entry_point(**member(home)).start()
            assert not (home / name).exists()
            removed.rename(home / name)
        (home / "invitation.json").unlink()
    with create(**member(north)) as founder:
        assert "stop" in [order.action for order in founder.orders()]


@pytest.mark.parametrize("public", [True, False])
def test_run_resumes_while_its_ipfs_node_is_down(tmp_path, chain_url, public):
    settings = {"members": 1, "rounds": 1, "rpc": chain_url, "public": public, "draft": {"local": {"linger": 0}}}
    with BlockingSwarmPeer.create(metric="accuracy", **member(tmp_path), **settings) as peer:
        peer.run()
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        options = ("--listen", "127.0.0.1:0", "--ipfs", f"http://127.0.0.1:{reserved.getsockname()[1]}")
        assert swarmp2p(tmp_path, "run", f"{__name__}:make_learner", "--home", tmp_path, *options) == 0


def test_the_ipfs_password_comes_from_the_url_or_else_the_environment(monkeypatch):
    monkeypatch.setenv("SWARMP2P_IPFS_AUTH", "ann:secret")
    assert kubo_store_factory("http://127.0.0.1:1").keywords["auth"] == ("ann", "secret")
    assert kubo_store_factory("http://bob:own@127.0.0.1:1").keywords["auth"] == ("bob", "own")
