"""Callbacks that create a swarm or take a ticket. `test_conformance.py` does both with every framework."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from queue import SimpleQueue

import numpy as np
import pytest

from swarmp2p import load_weights
from swarmp2p.adapters.hpe_swarm_learning_arguments import accepted_callback_keyword_names
from swarmp2p.adapters.keywords import CallbackKeywords
from swarmp2p.adapters.numpy import SwarmCallback
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ConfigError, InvitationRefused, SchemaMismatch
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from tests.harness.clocks import WATCHDOG_SECONDS

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

SCRIPT = """
import signal, sys
from pathlib import Path
import numpy as np
from swarmp2p.adapters.numpy import SwarmCallback

name, crash = sys.argv[1:]
weights = {"w": np.zeros(1)}
swarm = SwarmCallback(
    weights=weights, weight=1, home=name, listen="127.0.0.1:0", timeout=WATCHDOG_SECONDS,
    ticket=Path("north/tickets/south.ticket") if name == "south" else None,
    create={"invite": ["south"], "rounds": 4, "sync_interval": 1, "grace": 300},
).start()
print("started at", weights["w"][0], flush=True)
while not swarm.stopped:
    if crash and weights["w"] == 4:
        print("halfway", flush=True)
        signal.pause()
    weights["w"] += 1 if name == "north" else 3
    swarm.on_batch_end()
swarm.on_train_end()
print(weights["w"][0], swarm.result.head)
"""


def callback(home, size=1, **options):
    return SwarmCallback(
        weights={"w": np.zeros(size)}, weight=1, home=home, listen="127.0.0.1:0", timeout=WATCHDOG_SECONDS, **options
    )


@pytest.mark.long
def test_the_same_script_creates_joins_and_resumes_after_both_members_are_killed(tmp_path):
    ticket_file = tmp_path / "north/tickets/south.ticket"
    with ExitStack() as stack, (tmp_path / "log").open("w") as log:

        def start(name, crash):
            command = [sys.executable, "-c", SCRIPT, name, crash]
            process = stack.enter_context(
                subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=log, text=True)
            )
            stack.callback(process.kill)
            if crash:
                assert process.stdout.readline() == "started at 0.0\n"
            return process

        members = [start(name, "crash") for name in ("north", "south")]
        ticket = ticket_file.read_text()
        assert [member.stdout.readline() for member in members] == ["halfway\n"] * 2
        for member in members:
            member.kill()
            member.wait()
        north, south = [start(name, "") for name in ("north", "south")]
        assert north.stdout.readline() == south.stdout.readline() == "started at 4.0\n"
        result = north.stdout.readline()
        assert south.stdout.readline() == result
        assert north.wait() == south.wait() == 0
    assert result.startswith("8.0 baf")
    assert ticket_file.read_text() == ticket
    assert ticket_file.stat().st_mode & 0o077 == 0
    assert ticket.strip() not in (tmp_path / "log").read_text()


def test_refusals_leave_the_swarm_and_its_tickets_usable(tmp_path, chain_url):
    tickets = {}
    create = {"invite": {"south": {"max_weight": 7}}, "on_ticket": tickets.__setitem__, "rounds": 2, "rpc": chain_url}
    offers = []
    with suppress(InterruptedError), callback(tmp_path / "north", create=create):
        with pytest.raises(SchemaMismatch):
            callback(tmp_path / "south", size=2, ticket=tickets["south"]).start()
        with pytest.raises(InvitationRefused):
            callback(tmp_path / "south", ticket=tickets["south"], approve=offers.append).start()
        raise InterruptedError
    assert (offers[0].max_weight, offers[0].manifest.initial_members) == (7, 2)
    with pytest.raises(ConfigError, match="`rounds` is 1"):
        callback(tmp_path / "north", create=create | {"rounds": 1}).start()
    with (
        suppress(InterruptedError),
        callback(tmp_path / "north", create=create | {"invite": ["east", "west"]}),
        callback(tmp_path / "south", ticket=tickets["south"]),
    ):
        raise InterruptedError
    assert tickets.keys() == {"south", "east", "west"}


@pytest.mark.integration
def test_the_same_homes_and_ticket_train_the_next_experiment(tmp_path, chain_url):
    def train(name, size, step, **options):
        weights = {"w": np.zeros(size)}
        home = tmp_path / name
        with SwarmCallback(
            weights=weights, weight=1, home=home, listen="127.0.0.1:0", timeout=WATCHDOG_SECONDS, **options
        ) as swarm:
            while not swarm.stopped:
                weights["w"] += step
                swarm.on_batch_end()
        return weights["w"].tolist()

    def train_both(size, **options):
        tickets = SimpleQueue()
        create = {"invite": ["south"], "rounds": 1, "sync_interval": 1, "rpc": chain_url}
        options["create"] = create | {"on_ticket": lambda name, ticket: tickets.put(ticket)}
        with ThreadPoolExecutor() as pool:
            north = pool.submit(train, "north", size, 1, **options)
            used.append(tickets.get(timeout=WATCHDOG_SECONDS))
            return train("south", size, 3, ticket=used[0], **options), north.result()

    used = []
    assert train_both(1) == ([2], [2])
    assert train_both(2, experiment="wider") == ([2, 2], [2, 2])
    assert load_weights(tmp_path / "south", experiment="default")["w"].tolist() == [2]


@pytest.mark.parametrize("inside_create", [False, True])
def test_only_a_new_experiment_gets_the_callbacks_defaults(tmp_path, inside_create):
    options = {"home": tmp_path, "create": {"invite": [], "members": 2}}
    (options["create"] if inside_create else options)["experiment"] = "wider"
    create = SwarmAccess(None, options).create_with_defaults(metric="loss", rounds=500)
    assert create["experiment"] == "wider"
    stated = SwarmDraft(create)
    stored = SwarmDraft({"members": 2}).build(bytes(20))
    assert stated.build(bytes(20)).metric.name == "loss"
    assert stated.build(bytes(20), stored) == stored
    assert stated.rounds is None


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"create": True}, "`invite`"),
        ({"create": {"invite": "south"}}, "`invite`"),
        ({"create": {"invite": ["south", "south"]}}, "`invite`"),
        ({"create": {"invite": [], "ronuds": 3}}, "'rounds'"),
        ({"create": {"invite": []}, "rounds": 3}, "create="),
        ({"create": {"invite": []}, "minPeers": 3}, "minPeers"),
        ({"create": {"invite": []}, "ticket": ""}, "ticket"),
        ({"ticket": None}, "`ticket`"),
        ({"manifest": "swarm.toml", "ticket": "text"}, "manifest"),
        ({"manifest": "swarm.toml", "approve": print}, "`approve`"),
        ({"manifest": "swarm.toml", "experiment": "wider"}, "`experiment`"),
        ({"create": {"invite": []}, "experiment": "../wider"}, "experiment"),
    ],
)
def test_invalid_arguments_create_nothing(tmp_path, options, named):
    with pytest.raises(ConfigError, match=named):
        callback(tmp_path / "home", **options).start()
    assert not (tmp_path / "home").exists()


def test_type_checkers_know_every_keyword():
    """Each callback declares `method` itself."""
    assert set(accepted_callback_keyword_names(TrainingLoop)) - {"method"} <= CallbackKeywords.__annotations__.keys()


@pytest.mark.parametrize("own", [3, lambda _: 3])
def test_a_founders_own_interval_differs_from_the_one_that_it_gives_the_swarm(own, tmp_path, chain_url):
    create = {"invite": [], "rounds": 1, "sync_interval": 1, "rpc": chain_url}
    with callback(tmp_path, sync_interval=own, create=create) as swarm:
        assert [swarm.on_batch_end() for _ in range(3)] == [False, False, True]
    assert load_manifest(tmp_path / "swarm.toml").sync_interval == 1
