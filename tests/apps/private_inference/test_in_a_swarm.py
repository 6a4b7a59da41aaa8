"""Private inference with a manifest, a chain and the CLI.

docs/guides/advanced/private-inference.md covers members that run as separate processes.
"""

import json
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p.apps.private_inference import server
from swarmp2p.apps.private_inference.client import ask_async
from swarmp2p.apps.private_inference.model_file import private_model
from swarmp2p.apps.private_inference.server import InferenceServer, open_answerer
from swarmp2p.common.home import KEY_FILE, key_of
from swarmp2p.common.identity import save_key
from swarmp2p.common.ports import free_ports
from swarmp2p.control.admin.founding import join
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import NoAnswer, NotAMember
from swarmp2p.ml.merge.tensors import WeightsWithMetadata, write_weights
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.apps.private_inference.party import ASKER
from tests.cli.in_process import swarmp2p

pytestmark = pytest.mark.integration

JOINED = ["alice", "bob", "carol"]
MODEL = WeightsWithMetadata(
    {"weight": np.array([[0.5, -1.0]]), "bias": np.ones(1)}, columns=["age", "dose"], classes=["no", "yes"]
)
ALLOW = f"--allow=0x{ASKER.address.hex()}:5"


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory, chain_url: str) -> Iterator[LocalSwarm]:
    """Dave is invited, and has not joined."""
    with local_swarm(MODEL, [*JOINED, "dave"], folder=tmp_path_factory.mktemp("swarm"), rpc=chain_url) as swarm:
        for name in JOINED:
            invitation = Invitation.load(swarm.invitation(name))
            trio.run(join, load_manifest(swarm.manifest), key_of(swarm.home(name)), invitation)
        for file, names in {"members.toml": JOINED, "with-dave.toml": [*JOINED[:2], "dave"]}.items():
            ports = zip(names, free_ports(3), strict=True)
            lines = [f'0x{key_of(swarm.home(name)).address.hex()} = "127.0.0.1:{port}"\n' for name, port in ports]
            (swarm.folder / file).write_text("".join(lines))
        save_key(ASKER, swarm.home("asker") / KEY_FILE)
        write_weights(MODEL, swarm.folder / "best.safetensors")
        yield swarm


@asynccontextmanager
async def all_answer(swarm: LocalSwarm, **options: Any) -> AsyncIterator[list[InferenceServer]]:
    model = private_model(swarm.folder / "best.safetensors", "probabilities")
    options |= {"members": swarm.folder / "members.toml", "askers": {ASKER.address: 5}}
    async with AsyncExitStack() as stack:
        opened = [open_answerer(swarm.manifest, model, home=swarm.home(name), **options) for name in JOINED]
        yield [await stack.enter_async_context(each) for each in opened]


async def test_non_member_gets_predictions_for_a_csv_file(
    swarm: LocalSwarm, capsys: pytest.CaptureFixture[str]
) -> None:
    (swarm.folder / "records.csv").write_text("patient,dose,Age\nMeyer,2,2\nRossi,0,4\n")
    told: list[Any] = []
    command = ["ask", "records.csv", "--manifest", "swarm.toml", "--home", "asker"]
    async with all_answer(swarm, told=lambda *said: told.append(said)):
        assert await trio.to_thread.run_sync(swarmp2p, swarm.folder, *command, "--json") == 0
        assert await trio.to_thread.run_sync(swarmp2p, swarm.folder, *command, "--csv", "-") == 0
    line, names, *rows = capsys.readouterr().out.splitlines()
    answer = json.loads(line)
    yes = 1 / (1 + np.exp([-0.0, -3.0]))
    np.testing.assert_allclose(answer["probabilities"], np.column_stack([1 - yes, yes]), atol=1e-6)
    np.testing.assert_allclose(np.loadtxt(rows, delimiter=","), answer["probabilities"], atol=1e-6)
    assert (answer["classes"], answer["values"], names) == (["no", "yes"], None, "p(no),p(yes)")
    assert told == [(ASKER.address, 2, 3)] * 3 + [(ASKER.address, 2, 1)] * 3


async def test_client_checks_membership_on_the_chain(swarm: LocalSwarm) -> None:
    with pytest.raises(NotAMember, match=key_of(swarm.home("dave")).address.hex()):
        await ask_async(swarm.folder / "with-dave.toml", [1, 2], manifest=swarm.manifest, home=swarm.home("asker"))


async def test_servers_do_not_compute_with_a_former_member(swarm: LocalSwarm, monkeypatch: pytest.MonkeyPatch) -> None:
    """Carol's own RPC node still lists her as a member."""
    carol, enrolled, read = key_of(swarm.home("carol")).address, server.read_training_member_node_addresses, set()
    all_have_read = trio.Event()

    async def without_carol(manifest: Any, key: Any) -> set[bytes]:
        members = await enrolled(manifest, key)
        read.add(key.address)
        if len(read) == len(JOINED):
            all_have_read.set()
        return members if key.address == carol else members - {carol}

    monkeypatch.setattr(server, "MEMBERSHIP_REFRESH_INTERVAL", 0.2)
    async with all_answer(swarm):
        monkeypatch.setattr(server, "read_training_member_node_addresses", without_carol)
        await all_have_read.wait()
        with pytest.raises(NoAnswer, match="in a group of 3 members from its own member list"):
            await ask_async(swarm.folder / "members.toml", [1, 2], f=1, home=swarm.home("asker"))


ANSWER = ["answer", "--model", "best.safetensors", "--output", "values"]
ASK = ["ask", "--home", "asker", "wrong.csv"]


@pytest.mark.parametrize(
    ("command", "table", "said"),
    [
        ([*ANSWER, ALLOW, "--home", "dave"], "", "is missing from the list of members that serve predictions"),
        ([*ANSWER, ALLOW, "--home", "alice", "--members", "with-dave.toml"], "", "is not a member of this swarm"),
        (
            [*ANSWER, ALLOW, "--home", "alice", "--members", "swarm.toml"],
            "",
            "must map each member's address to a host and port",
        ),
        ([*ANSWER, ALLOW, "--home", "alice", "--model", "none"], "", "Could not read the model file none:"),
        ([*ANSWER, ALLOW[:-2], "--home", "alice"], "", "has no valid record quota"),
        (ASK, "1,2", "requires either the swarm manifest or the number of tolerated colluding members (f)"),
        ([*ASK, "--colluders", "2"], "1,2", "needs 5 members to tolerate 2 colluding"),
        ([*ASK, "--colluders", "1"], "1,2", "Could not connect to the inference server at 127.0.0.1"),
        ([*ASK, "--colluders", "1"], "age,dose\n1", "Record 1 has 1 values, but the CSV header has 2 columns"),
        ([*ASK, "--colluders", "1"], "age,age\n1,2", "has duplicate column names"),
    ],
)
def test_ask_and_answer_commands_explain_invalid_input(
    swarm: LocalSwarm, capsys: pytest.CaptureFixture[str], command: Any, table: str, said: str
) -> None:
    (swarm.folder / "wrong.csv").write_text(table)
    assert swarmp2p(swarm.folder, *command) != 0
    assert said in capsys.readouterr().err
