"""A start sets aside only what is damaged and can be replaced."""

import json
from contextlib import suppress

import pytest

from interop.support.cli_runner import wait_until
from swarmp2p import BlockingSwarmPeer, ConfigError, SwarmError, load_weights
from swarmp2p.peer.hosting import creating
from swarmp2p.peer.hosting.home_repair import repair_home
from tests.cli.in_process import swarmp2p
from tests.peer.damage import Climber, flip_bit, truncate, zero_block
from tests.peer.guest_support import real_peers
from tests.peer.hosting.damaged_homes import copy_tree
from tests.peer.hosting.homes import Homes

pytestmark = [pytest.mark.integration, real_peers]


def make_learner():
    return Climber(0.5)


def options(home):
    return {"home": home, "learner": make_learner(), "listen": "127.0.0.1:0"}


def test_a_member_resumes_unattended_but_keeps_edited_and_later_files(tmp_path, chain_url):
    home = tmp_path / "south"
    manifest = home / "swarm.toml"
    ticket = tmp_path / "south.ticket"
    terms = {"members": 2, "rounds": 1, "metric": "loss", "rpc": chain_url}
    with BlockingSwarmPeer.create(**terms, **options(tmp_path / "north")) as founder:
        ticket.touch(0o600)
        ticket.write_text(founder.ticket("south"))
        with BlockingSwarmPeer.join(ticket, **options(home)) as member:
            head = member.run().head
        copy_tree(home, tmp_path / "backup")

        truncate(home / "invitation.json")
        with BlockingSwarmPeer.join(**options(home)) as member:
            assert next(iter(member.models())).cid == head

        for name in ("swarm.toml", "role.json", "invitation.json"):
            zero_block(home / name)
        command = ("run", f"{__name__}:make_learner", "--home", home, "--ticket", ticket, "--listen", "127.0.0.1:0")
        assert swarmp2p(home, *command) == 0

    copy_tree(tmp_path / "backup", home)
    later = json.loads((home / "invitation.json").read_text()) | {"version": 2}
    (home / "invitation.json").write_text(json.dumps(later))
    manifest.write_text(manifest.read_text() + "linger = 5 s")
    with pytest.raises(SwarmError, match=r"not valid TOML.*If nobody has edited"):
        repair_home(home, manifest, ticket)
    truncate(manifest)
    with pytest.raises(SwarmError, match="Restore it from a backup"):
        repair_home(home, manifest)
    assert [*home.glob("*.damaged")] == []

    copy_tree(tmp_path / "backup", home)
    flip_bit(home / "key")
    with pytest.raises(ConfigError, match=f"{home / 'key'} is damaged"):
        BlockingSwarmPeer.join(ticket, **options(home)).start()


@pytest.mark.parametrize("name", ["a\nround 9, stopped", "a\x1b[2J", "a\u202eb"])
def test_a_new_swarm_cannot_have_an_unprintable_name(tmp_path, name):
    with pytest.raises(ConfigError, match="printable characters"):
        BlockingSwarmPeer.create(name=name, members=1, rounds=1, metric="loss", **options(tmp_path)).start()


@pytest.mark.long
@pytest.mark.parametrize("has_backup", [True, False])
def test_the_manuals_remedies_for_a_damaged_chain_keep_the_training(tmp_path, has_backup):
    chain = tmp_path / "founder/chain"
    backup = tmp_path / "backup"
    homes = Homes(tmp_path)

    def train_to(weight, **terms):
        with homes:
            founder = homes.create(Climber(0.25), members=2, metric="loss", **terms)
            homes.join("south", Climber(0.75), None if backup.exists() else founder.ticket("south"))
            wait_until(lambda: all(latest(name) == {weight} for name in ("founder", "south")))

    def latest(name):
        with suppress(SwarmError):
            return {*load_weights(tmp_path / name, "latest")["w"].tolist()}
        return None

    train_to(1.5, rounds=1)
    copy_tree(chain, backup)
    train_to(2.0, rounds=2)
    truncate(chain / "chain.sqlite")
    with pytest.raises(ConfigError, match=r"chain\.sqlite is damaged"):
        train_to(2.5, rounds=3)
    if has_backup:
        copy_tree(backup, chain)
        train_to(2.5, rounds=3, recover=True)
    else:
        chain.rename(tmp_path / "damaged chain")
        (tmp_path / "founder/tickets/south.json").unlink()
        train_to(2.5, rounds=1, experiment="second", start_from="default")


def test_a_stored_swarm_with_an_unprintable_name_resumes_and_is_shown_escaped(tmp_path, chain_url, capsys):
    terms = {"name": "a\nforged\u202e", "members": 1, "rounds": 1, "metric": "loss", "rpc": chain_url}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(creating, "require_printable_name", lambda name: None)
        with BlockingSwarmPeer.create(**terms, **options(tmp_path)) as peer:
            peer.run()
    with BlockingSwarmPeer.create(**terms, **options(tmp_path)) as peer:
        assert peer.run().rounds == 1
    assert swarmp2p(tmp_path, "status", "--home", tmp_path) == 0
    assert "a\\nforged\\u202e: round 1" in capsys.readouterr().out
    assert swarmp2p(tmp_path, "report", "--home", tmp_path, "--out", "out") == 0
    (page,) = (tmp_path / "out").glob("*.html")
    assert "\u202e" not in page.read_text()
