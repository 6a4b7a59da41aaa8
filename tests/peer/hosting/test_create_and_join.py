"""`create`, `ticket` and `join` in one process. interop/acceptance/embedding/accept_create.py uses real processes."""

import asyncio
import logging
import pickle
import socket
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file, save_file

from swarmp2p import (
    BlockingSwarmPeer,
    ConfigError,
    ContentUnavailable,
    InvitationRefused,
    PortInUse,
    SchemaMismatch,
    SwarmError,
    SwarmPeer,
    load_weights,
)
from swarmp2p.common import extras
from swarmp2p.common.identity import Key
from swarmp2p.control.validator import program
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.ticket_store import TicketStore
from tests.cli.in_process import swarmp2p
from tests.peer.guest_support import real_peers
from tests.peer.swarm_support import Average

pytestmark = [pytest.mark.integration, real_peers]


def member(home, number=1.0, weight=1, size=3):
    learner = Average(number, size)
    learner.weight = weight
    return {"home": str(home), "learner": learner, "listen": "127.0.0.1:0"}


def stored_files(home):
    return {path: path.read_bytes() for path in home.rglob("*") if path.is_file() and "sqlite" not in path.name}


async def join_until_warned(options, has_warned):
    async def join():
        async with SwarmPeer.join(**options):
            raise AssertionError("The member has started without its founder")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(join)
        while not has_warned():
            await trio.sleep(0.1)
        nursery.cancel_scope.cancel()


def test_blocking_members_and_an_observer_get_the_same_models(tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "swarmp2p")
    with BlockingSwarmPeer.create(
        metric="accuracy", **member(tmp_path / "a", 0), members=2, rounds=3, sync_interval=1
    ) as founder:
        tickets = founder.ticket("south"), founder.ticket("screen")
        with pytest.raises(ContentUnavailable, match="no merged model"):
            load_weights(tmp_path / "a", "latest")
        with pytest.raises(ConfigError, match="blockchain would stop"):
            founder.leave()
        slow = founder.models()
        (tmp_path / "ticket.txt").write_text(tickets[1])
        with (
            BlockingSwarmPeer.join(f"{tmp_path}/ticket.txt", **member(tmp_path / "c") | {"learner": None}) as observer,
            BlockingSwarmPeer.join(tickets[0], **member(tmp_path / "b", 8, weight=3), max_storage_mb=1) as south,
        ):
            kept = pickle.loads(pickle.dumps([*observer.models()]))
            assert south.run().head == founder.run().head == kept[-1].cid
            assert [merged.round for merged in slow] == [3]
            assert load_weights(tmp_path / "b", "latest")["mean"][0] == 5.25
            with pytest.raises(ConfigError, match="founder"):
                south.ticket("east")
    assert all(merged.weights["mean"][0] == 6 - 6 / 2**merged.round for merged in kept)
    assert [len([*tmp_path.glob(f"{name}/record/*")]) for name in "ab"] == [1, 1]
    assert "the home is limited to 1 MB" in caplog.text
    with pytest.raises(SwarmError, match="founder is unreachable"):
        BlockingSwarmPeer.join(**member(tmp_path / "b"), timeout=2).start()
    trio.run(join_until_warned, member(tmp_path / "b"), lambda: "already finished" in caplog.text)
    kept[-1].weights["mean"][:] = 0
    assert load_weights(tmp_path / "c", "latest")["mean"][0] == 5.25
    best = load_file(founder.export(tmp_path / "best.safetensors"))
    np.testing.assert_equal(load_weights(tmp_path / "a", "best"), best)
    with pytest.raises(ConfigError, match="learner=None"):
        BlockingSwarmPeer.join(**member(tmp_path / "c")).start()

    parsed = InvitationTicket.read(tickets[0])
    shown = caplog.text + repr([founder, vars(south), parsed, TicketStore(tmp_path / "a").all()])
    for secret in (tickets[0][6:30], parsed.secret.hex(), repr(parsed.secret)):
        assert secret not in shown


@pytest.mark.parametrize("run", [lambda main: asyncio.run(main()), trio.run], ids=["asyncio", "trio"])
def test_async_members_train_and_read_models_without_the_rules_state(tmp_path, chain_url, run):
    async def main():
        async with (
            SwarmPeer.create(
                metric="accuracy", **member(tmp_path / "a"), members=2, rounds=2, rpc=chain_url, rule="fedadam"
            ) as founder,
            SwarmPeer.join(founder.ticket("south"), **member(tmp_path / "b", 3)) as south,
        ):
            return [merged async for merged in south.models()][-1], await founder.run()

    last, result = run(main)
    assert (last.round, last.cid, [*last.weights]) == (2, result.head, ["mean"])
    np.testing.assert_equal(load_weights(tmp_path / "a", "latest"), last.weights)


def test_a_cell_can_be_run_again_but_not_with_other_settings(tmp_path, chain_url):
    settings = member(tmp_path / "a") | {"members": 2, "rounds": np.int64(5), "rpc": chain_url, "metric": "loss"}
    settings |= {"rule": "weighted_mean;wire=int8", "draft": {"timing": {"grace": 7}}}
    first = BlockingSwarmPeer.create(**settings).start()
    ticket = first.ticket("south")
    second = BlockingSwarmPeer.create(**settings).start()
    assert second.ticket("south") == ticket
    with pytest.raises(SwarmError, match="closed"):
        first.status()
    second.close()
    second.close()

    save_file({"mean": np.ones(3, np.float32)}, tmp_path / "other.safetensors")
    before = stored_files(tmp_path / "a")
    for change, message in [
        ({"rounds": 4}, "`rounds` is 4, but the swarm has 5"),
        ({"members": 3}, "`members` is 3, but the swarm has 2"),
        ({"maximize": True}, "`maximize` is True"),
        ({"rule": "weighted_mean;codec=plain"}, "`rule` is"),
        ({"draft": {"timing": {"grace": 9}}}, "`timing.grace` in the draft is 9"),
        ({"validators": True}, "`validators` is True"),
        ({"rpc": f"{chain_url}/other"}, "`rpc` differs"),
        ({"initial_model": tmp_path / "other.safetensors"}, "`initial_model` is baf"),
        (member(tmp_path / "a", size=4), "mean"),
    ]:
        with pytest.raises((ConfigError, SchemaMismatch), match=message):
            BlockingSwarmPeer.create(**settings | change | {"listen": "127.0.0.2:0"}).start()
    with pytest.raises(ConfigError, match="founder's home"):
        BlockingSwarmPeer.join(ticket, **member(tmp_path / "a")).start()
    assert stored_files(tmp_path / "a") == before
    with BlockingSwarmPeer.create(home=tmp_path / "a", learner=settings["learner"]) as resumed:
        assert (resumed.ticket("south"), resumed.status().max_rounds) == (ticket, 5)


def test_bad_tickets_and_models_are_refused_before_enrolling(tmp_path, chain_url):
    def refused(ticket, error, message, home="b", **options):
        with pytest.raises(error, match=message) as refusal:
            BlockingSwarmPeer.join(ticket, **member(tmp_path / home) | options).start()
        assert str(ticket)[6:20] not in str(refusal.value) or ticket is None

    with BlockingSwarmPeer.create(
        metric="accuracy", **member(tmp_path / "a"), members=3, rpc=chain_url, purpose="A trial."
    ) as founder:
        ticket = founder.ticket("south", max_weight=50)
        foreign = str(replace(InvitationTicket.read(ticket), inviter=Key.from_seed("other").public))
        store = TicketStore(tmp_path / "a")
        seen = []
        refused(None, ConfigError, "needs a ticket")
        refused(ticket[:-9], ConfigError, "incomplete")
        refused(foreign, ConfigError, "for another swarm")
        refused(ticket, SchemaMismatch, "mean", learner=Average(1, 4), weight=1)
        refused(ticket, ConfigError, "maximum of 50", weight=51)
        refused(ticket, InvitationRefused, "approve", approve=seen.append)
        assert (seen[0].name, seen[0].max_weight, seen[0].seat) == ("south", 50, False)
        assert "A trial." in str(seen[0])
        assert not (tmp_path / "b" / "swarm.toml").exists()
        assert len(founder._peer.context.view.members) == 1

        BlockingSwarmPeer.join(ticket, **member(tmp_path / "b"), approve=lambda terms: True).start().close()
        BlockingSwarmPeer.join(**member(tmp_path / "b")).start().close()
        refused(ticket, ConfigError, "already been used", home="c")
        refused(foreign, ConfigError, "not for the swarm in")
        with pytest.raises(ConfigError, match="was not created with"):
            BlockingSwarmPeer.create(metric="accuracy", **member(tmp_path / "b"), members=2).start()

        old = founder.ticket("east")
        store.put(replace(store.all()["east"], last_day=1))
        refused(old, ConfigError, "expired", home="c")
        assert founder.ticket("east") != old
        for name, options, message in [
            ("south", {"max_weight": 9}, "max_weight=50"),
            ("south", {"renew": True}, "already joined"),
            ("South", {}, "is taken"),
            ("west", {"seat": True}, "no validators"),
            ("west", {"days": -1}, "`days`"),
        ]:
            with pytest.raises(ConfigError, match=message):
                founder.ticket(name, **options)
    refused(str(replace(InvitationTicket.read(old), last_day=1)), ConfigError, "expired", home="c")


def test_a_failed_creation_names_its_cause_and_founds_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(extras, "find_spec", lambda name: None)
    monkeypatch.setattr(program, "find_program", lambda: None)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for options, error, message in [
            ({"listen": f"127.0.0.1:{port}"}, PortInUse, str(port)),
            ({}, ConfigError, r"swarmp2p\[chain\]"),
            ({"validators": True}, ConfigError, "swarmp2p-validator"),
            ({"validators": True, "rpc": f"http://127.0.0.1:{port}"}, ConfigError, "Omit `rpc`"),
            ({"members": 0}, ConfigError, "`members`"),
            ({"learner": None}, ConfigError, "initial_model"),
            ({"learner": Average(1)}, ConfigError, "`weight`"),
            ({"share_results": "votes"}, ConfigError, "share_results"),
            ({"hmoe": "x"}, TypeError, "Did you mean 'home'"),
        ]:
            with pytest.raises(error, match=message):
                BlockingSwarmPeer.create(**member(tmp_path) | {"members": 2, "metric": "accuracy"} | options).start()
    assert not (tmp_path / "swarm.toml").exists()


def test_the_founder_renews_revokes_and_stops_between_rounds(tmp_path, chain_url, capsys):
    def command(*words):
        code = swarmp2p(tmp_path / "a", *words, "--home", ".")
        return code, "".join(capsys.readouterr())

    with ExitStack() as stack:
        settings = {"members": 3, "rounds": None, "every": 3600, "rpc": chain_url}
        founder = stack.enter_context(BlockingSwarmPeer.create(metric="accuracy", **member(tmp_path / "a"), **settings))
        south = stack.enter_context(BlockingSwarmPeer.join(founder.ticket("south", days=9), **member(tmp_path / "b")))
        stolen = BlockingSwarmPeer.join(founder.ticket("east"), **member(tmp_path / "c")).start()
        stack.callback(stolen._close)
        assert str(next(south.rounds())).startswith("merged model 1, from 3 updates")
        assert f"warn expiry   the membership of {south.address}" in command("check")[1]
        assert command("fleet", "--extend", "100")[0] == 0
        assert "warn" not in command("check")[1]
        assert "No ticket or member has the name 'west'" in command("fleet", "--revoke", "west")[1]
        assert command("fleet", "--revoke", "east") == (0, "Waiting for the devices.\nRevoked east.\n")
        assert "The tickets of east are in tickets/" in command("fleet", "--replace", "east")[1]
        assert (tmp_path / "a/tickets/east.ticket").read_text().strip() == founder.ticket("east")
        rows = [line.split()[:2] for line in command("fleet", "--members")[1].splitlines()[1:5]]
        assert rows == [["founder", "active"], ["east", "revoked"], ["east", "invited"], ["south", "active"]]
        assert "has not stopped" in command("fleet", "--continue", "3")[1]
        with pytest.raises(ConfigError, match="founder"):
            south.stop_swarm()
        founder.stop_swarm()
        assert (south.run().reason, south.result.rounds) == ("vote", 1)
        assert south.status().connected == (founder.address,)
        assert command("fleet", "--continue") == (
            0,
            "Waiting for the devices. Start any that exited when the swarm stopped.\nThe swarm continues.\n",
        )
