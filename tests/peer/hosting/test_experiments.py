"""Further rounds and further experiments with the same homes and tickets, on the embedded chain."""

import itertools
import os
import queue
import shutil
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmp2p import BlockingSwarmPeer, ConfigError, InvitationRefused, SchemaMismatch, SwarmWaiting, load_weights
from swarmp2p.cli import cli
from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.home import key_of
from swarmp2p.common.ports import free_ports
from swarmp2p.peer.hosting import experiments, following
from swarmp2p.peer.hosting.experiments import select_experiment
from swarmp2p.peer.hosting.founder_records import FounderRecords
from tests.peer.guest_support import real_peers
from tests.peer.hosting.test_create_and_join import member

pytestmark = real_peers
ARCHIVE = Path(__file__).parents[3] / "interop/released/experiments/1"


@pytest.mark.integration
def test_the_same_homes_continue_and_then_train_a_wider_model(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    seen = []

    def create(size=3, **settings):
        return BlockingSwarmPeer.create(**member(tmp_path / "a", size=size) | {"listen": address} | settings)

    def join(ticket, size=3, home="b", **options):
        options = {"approve": lambda terms: seen.append(terms.manifest.max_rounds) or True} | options
        return BlockingSwarmPeer.join(ticket, **member(tmp_path / home, 3, size=size) | options)

    with create(members=2, rounds=2, metric="loss") as founder:
        ticket, revoked = founder.ticket("south"), founder.ticket("east")
        with join(ticket) as south:
            join(revoked, home="c", learner=None, approve=None).start().close()
            founder.revoke("east")
            assert south.run().rounds == founder.run().rounds == 2
    with create(rounds=3) as founder, join(ticket) as south:
        assert south.run().rounds == founder.run().rounds == 3
    first = load_weights(tmp_path / "b", "latest")["mean"]

    with pytest.raises(ConfigError, match="`members`"):
        create(5, experiment="wider", metric="loss").start()
    assert load_weights(tmp_path / "a", "latest")["mean"].tolist() == first.tolist()
    with ExitStack() as stack:
        founder = stack.enter_context(create(5, experiment="wider", members=2, rounds=1, metric="loss"))
        assert founder.status().unused_tickets == ("south",)
        for error, peer in (
            (SwarmWaiting, join(ticket, 5, experiment="widr", timeout=1)),
            (SchemaMismatch, join(ticket, experiment="wider")),
            (InvitationRefused, join(None, 5, experiment="wider", approve=lambda terms: False)),
            (ConfigError, join(revoked, 5, home="c", experiment="wider")),
        ):
            with pytest.raises(error):
                peer.start()
        assert current_experiment(tmp_path / "b") == "default"
        south = stack.enter_context(join(None, 5, experiment="wider"))
        assert south.run().head == founder.run().head
    assert seen == [2, 3, 1]
    for home in "ab":
        assert load_weights(tmp_path / home, "latest")["mean"].shape == (5,)
        assert load_weights(tmp_path / home, "latest", experiment="default")["mean"].tolist() == first.tolist()
    with pytest.raises(ConfigError, match=r"default, .*wider"):
        load_weights(tmp_path / "a", "latest", experiment="narrow")

    with pytest.raises(SchemaMismatch):
        create(5, experiment="default").start()
    assert current_experiment(tmp_path / "a") == "wider"
    with create(experiment="default", rounds=4) as founder, join(ticket, experiment="default") as south:
        assert south.run().rounds == founder.run().rounds == 4
    assert load_weights(tmp_path / "b", "latest", experiment="wider")["mean"].shape == (5,)


@pytest.mark.integration
def test_members_of_an_earlier_experiment_hear_of_the_next_one_and_of_revocations(tmp_path, monkeypatch):
    warnings = queue.SimpleQueue()
    monkeypatch.setattr(following._log, "warning", lambda _, message: warnings.put(str(message)))
    settings = {"listen": f"127.0.0.1:{free_ports(1)[0]}", "members": 3}
    with ExitStack() as stack:
        with BlockingSwarmPeer.create(metric="accuracy", **member(tmp_path / "a") | settings) as founder:
            BlockingSwarmPeer.join(founder.ticket("east"), **member(tmp_path / "c")).start().close()
            south = stack.enter_context(BlockingSwarmPeer.join(founder.ticket("south"), **member(tmp_path / "b")))
        FounderRecords(tmp_path / "a", key_of(tmp_path / "a")).revoke(["east"])
        stack.enter_context(
            BlockingSwarmPeer.create(metric="accuracy", **member(tmp_path / "a") | settings, experiment="next")
        )
        assert "restart this member with experiment='next'" in warnings.get()
        assert {info.name: info.state for info in south.members()}["east"] == "revoked"

        def ask_health(home, *options):
            arguments = ["health", "--home", str(tmp_path / home), *options]
            result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
            return result.return_value, result.output

        while "experiment='next'" not in (answer := ask_health("b"))[1]:
            time.sleep(0.1)
        assert answer[0] == 1
        assert "port" not in answer[1]
        for home, *options in (("b", "--ignore-chain"), ("a",)):  # The founder only waits for members to join.
            while not (answer := ask_health(home, *options))[1].startswith("The peer is running"):
                time.sleep(0.1)
            assert answer[0] == 0, answer


@pytest.mark.integration
def test_an_experiment_with_the_same_settings_is_another_swarm(tmp_path, chain_url):
    contracts = set()
    for name in ("first", "again"):
        with BlockingSwarmPeer.create(
            metric="accuracy", **member(tmp_path), members=2, rpc=chain_url, experiment=name
        ) as founder:
            contracts.add(founder._peer.context.manifest.contract)
    assert len(contracts) == 2


def test_a_switch_is_finished_after_a_crash_at_any_step(tmp_path, monkeypatch):
    def contents(folder):
        return {name: (folder / name).read_text() for name in ("swarm.toml", "invitation.json", "models/swarm.json")}

    class Crash(Exception):
        pass

    for step in itertools.count():
        home = shutil.copytree(ARCHIVE, tmp_path / str(step))
        wider, default = contents(home), contents(home / "experiments/default")
        calls = itertools.count()

        def replace(*arguments, calls=calls, step=step, original=os.replace):
            if next(calls) == step:
                raise Crash
            original(*arguments)

        with monkeypatch.context() as patch, suppress(Crash):
            patch.setattr(experiments.os, "replace", replace)
            select_experiment(home, home / "swarm.toml", "default")
        if (home / "swarm.toml").exists():
            assert contents(home) in (wider, default)
        select_experiment(home, home / "swarm.toml", "default")
        assert (contents(home), contents(home / "experiments/wider")) == (default, wider)
        if next(calls) <= step:
            break
    assert step >= 9
