"""Nested swarms of real peers in one process. For killed processes, see interop/peer/test_nested.py."""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p import InvitationRefused, NestedPeer, Outer, Result, Round, SwarmPeer, WrongChain, simulate
from swarmp2p.common.home import key_of
from swarmp2p.control.admin.founding import invite
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.contract_events import Updated
from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.nested.delegate_contract import LEGACY_OUTER_MEMBERSHIP_CONTRACT_NAME, create_delegate
from swarmp2p.peer.nested.inner_member import NestedSwarmCoordinator
from swarmp2p.peer.nested.outer_representative import OuterSwarmRepresentative
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS
from swarmp2p.testing.local_swarms import LocalSwarms, local_swarms
from tests.cli.in_process import swarmp2p
from tests.peer.nested.swarms import Towards, past_of, start, swarms_with_delegate

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
PATIENT = replace(LOCAL_SETTINGS, fetch_timeout=60.0, linger=120.0)
"""Long timeouts, so that no member is dropped on a busy machine."""
NORTH = {"north": ["ann", "bob", "cat"]}
SOUTH = {"south": ["dan"]}


@dataclass
class Run:
    """Runs the members in `learners` to completion, and records their rounds and results."""

    swarms: LocalSwarms
    learners: Mapping[str, Any]
    patience: float = 120.0
    on_step: Callable[[str, str, int], None] = lambda member, step, round_: None
    rounds: dict[str, list[Round]] = field(default_factory=dict)
    results: dict[str, Result] = field(default_factory=dict)
    peers: dict[str, NestedPeer] = field(default_factory=dict)
    scopes: dict[str, trio.CancelScope] = field(default_factory=dict)

    async def member(self, name: str, **outer: Any) -> None:
        (swarm,) = (swarm for swarm, inner in self.swarms.inner.items() if inner.invitation(name).exists())
        outer |= {"patience": self.patience, "on_step": lambda step, round_, _: self.on_step(name, step, round_)}
        learner, options = self.learners[name], self.swarms.options(swarm, name, **outer)
        with trio.CancelScope() as self.scopes[name]:
            async with NestedPeer.open(learner=learner, weight=learner.weight, **options) as self.peers[name]:
                self.rounds[name] = [each async for each in self.peers[name].rounds()]
                self.results[name] = self.peers[name].result
                await self.peers[name].export(self.swarms.outer.folder / f"{name}.safetensors", "head")
                default = await self.peers[name].export(self.swarms.outer.folder / f"{name}.default.safetensors")
                np.testing.assert_equal(dict(learner.weights), load_file(default))

    async def all(self) -> None:
        async with trio.open_nursery() as nursery:
            for name in self.learners:
                nursery.start_soon(self.member, name)

    def one_model(self) -> dict[str, Any]:
        """Assert that all finished members have the same result and latest model, and return that model."""
        assert len({each.head for each in self.results.values()}) == 1
        files = [load_file(self.swarms.outer.folder / f"{name}.safetensors") for name in self.results]
        assert len({(each["mean"].tobytes(), int(each["batches"])) for each in files}) == 1
        return files[0]


def learners(*swarms: Mapping[str, list[str]]) -> dict[str, Towards]:
    names = [name for each in swarms for members in each.values() for name in members]
    return {name: Towards(number) for number, name in enumerate(names)}


def test_speaker_that_exits_before_publishing_is_replaced(tmp_path: Path, chain_url: str) -> None:
    inner = {"grace": 1}
    with local_swarms(
        start(), NORTH, rounds=2, folder=tmp_path, rpc=chain_url, inner=inner, metric="accuracy"
    ) as swarms:
        run, gone = Run(swarms, learners(NORTH), patience=3.0), list[str]()

        def on_step(member: str, step: str, round_: int) -> None:
            if step == "publish" and not gone:
                gone.append(member)
                run.scopes[member].cancel()

        run.on_step = on_step
        trio.run(run.all)
        view, records = trio.run(past_of, swarms.outer.manifest, ["Updated"])
    assert run.results.keys() == {*NORTH["north"]} - {*gone}
    assert (run.one_model()["batches"], view.merged_rounds) == (2, 2)
    first = next(each for each in records if isinstance(each, Updated))
    assert first.weight == sum(each.weight for each in run.learners.values())
    assert first.address != key_of(swarms.inner["north"].home(gone[0]) / "outer").address


@pytest.mark.long
@pytest.mark.parametrize(
    ("inner", "outer"),
    [
        ("weighted_mean", "weighted_mean"),
        ("weighted_mean;wire=int8", "fedadam;wire=int8"),
        ("weighted_mean;wire=masked", "fedavgm"),
    ],
)
def test_nested_peers_produce_the_same_models_as_a_simulation(
    tmp_path: Path, chain_url: str, inner: str, outer: str
) -> None:
    names = NORTH | {"south": ["dan", "eve", "fay"]}
    waiting = {"settings": PATIENT, "grace": 300}
    terms: dict[str, Any] = {
        "inner": {"rule": rule_from_draft(inner).id, **waiting},
        "outer": {"rule": rule_from_draft(outer).id, **waiting},
    }
    with local_swarms(
        start(), names, rounds=3, inner_rounds=2, folder=tmp_path, rpc=chain_url, metric="accuracy", **terms
    ) as swarms:
        addresses = {name: key_of(swarms.inner[swarm].home(name)).address for swarm in names for name in names[swarm]}
        # Updates are merged in the order of addresses; a sum of two is the same in both.
        ordered = {swarm: sorted(members, key=addresses.__getitem__) for swarm, members in names.items()}
        run = Run(swarms, learners(ordered))
        trio.run(run.all)
    history = simulate(
        Towards,
        members=6,
        swarm_size=3,
        rounds=3,
        inner_rounds=2,
        sync_interval=1,
        rule=outer,
        inner_rule=inner,
        metric="accuracy",
    )
    run.one_model()
    for told in run.rounds.values():
        assert [(each.number, str(each.merged), each.included, each.metric) for each in told] == [
            (each.number, each.merged, each.included, each.metric) for each in history.rounds
        ]


@pytest.mark.long
def test_connected_speaker_that_never_submits_is_replaced(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    speakers, honest = list[OuterSwarmRepresentative](), OuterSwarmRepresentative._wait_for_inner_result

    async def await_result(self: OuterSwarmRepresentative, *arguments: Any) -> None:
        speakers.append(self)
        if self is speakers[0]:
            await trio.sleep_forever()
        await honest(self, *arguments)

    monkeypatch.setattr(OuterSwarmRepresentative, "_wait_for_inner_result", await_result)
    with local_swarms(
        start(), NORTH, rounds=1, folder=tmp_path, rpc=chain_url, outer={"merge_timeout": 20}, metric="accuracy"
    ) as swarms:
        run = Run(swarms, learners(NORTH), patience=20.0)
        trio.run(run.all)
    reason = (
        "as this swarm's representative in the outer swarm, because that member has not submitted this swarm's model"
    )
    assert any(text.startswith("Voting to replace 0x") and text.endswith(reason) for text in caplog.messages)
    assert len(run.results) == 3
    assert run.one_model()["batches"] == 1


@pytest.mark.long
def test_inner_swarm_catches_up_after_losing_a_model_with_its_speaker(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The speaker exits after announcing the model but before sharing it. The outer swarm then merges the next one."""
    caught_up, fetch, gone = threading.Event(), NestedSwarmCoordinator.fetch, list[str]()

    class Waiting(Towards):
        def train(self, interval: int) -> None:
            if self.weights["batches"] >= 2:
                caught_up.set() if self.number <= 3 else caught_up.wait(900)
            super().train(interval)

        def evaluate(self) -> Any:
            """Report no metric, so that the lost model is not fetched as the best model."""

    async def fetch_but_the_first(self: NestedSwarmCoordinator, model: bytes) -> None:
        if self.swarm.terms.name == "north" and self.seat.merged_rounds == 1 and model == self.seat.model:
            if self.is_speaker and not gone:
                gone.extend(name for name, peer in run.peers.items() if peer.address == peer.speaker and name < "d")
                run.scopes[gone[0]].cancel()
            raise ContentUnavailable("Nobody has it.")
        await fetch(self, model)

    async def after_the_next(self: OuterSwarmRepresentative) -> None:
        while gone and (await self._inner_member.contract.state()).merged_rounds < 2:
            await trio.sleep(1)
        await enrol(self)

    enrol = OuterSwarmRepresentative._enroll_delegate
    monkeypatch.setattr(NestedSwarmCoordinator, "fetch", fetch_but_the_first)
    monkeypatch.setattr(OuterSwarmRepresentative, "_enroll_delegate", after_the_next)
    names = NORTH | SOUTH | {"west": ["eve"]}
    with local_swarms(
        start(), names, rounds=3, folder=tmp_path, rpc=chain_url, outer={"grace": 20}, metric="accuracy"
    ) as swarms:
        run = Run(swarms, {name: Waiting(number) for number, name in enumerate(learners(names))}, patience=10.0)
        trio.run(run.all)
    assert caught_up.is_set()
    assert (len(run.results), run.one_model()["batches"]) == (4, 3)


@pytest.mark.long
def test_speaker_that_cannot_listen_is_replaced(
    tmp_path: Path, chain_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def play(run: Run) -> None:
        with trio.socket.socket() as taken:
            await taken.bind(("127.0.0.1", 0))
            taken.listen()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: run.member("ann", listen=[f"127.0.0.1:{taken.getsockname()[1]}"]))
                await speaks.wait()
                nursery.start_soon(run.member, "bob")
                nursery.start_soon(run.member, "cat")

    with local_swarms(start(), NORTH, rounds=1, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarms:
        run, speaks = Run(swarms, learners(NORTH), patience=5.0), trio.Event()
        run.on_step = lambda member, step, round_: speaks.set()
        trio.run(play, run)
    assert "This member could not represent its swarm" in caplog.text
    assert len(run.results) == 3
    run.one_model()


@pytest.mark.long
def test_finished_inner_swarm_follows_the_outer_swarm_to_its_end(tmp_path: Path, chain_url: str) -> None:
    """The inner swarm stops after one batch, and keeps submitting the outer model unchanged."""

    class Once(Towards):
        finished = False

        def train(self, interval: int) -> None:
            super().train(interval)
            self.finished = True

    async def play(run: Run) -> Result:
        options = {**run.swarms.outer.options("south"), "invitation": tmp_path / "alone.json"}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run.all)
            async with SwarmPeer.open(run.swarms.outer.manifest, learner=Towards(9), weight=5, **options) as peer:
                assert [each.included async for each in peer.rounds()] == [2] * 4
                return peer.result

    terms: dict[str, Any] = {"inner": {"settings": PATIENT}, "outer": {"settings": PATIENT, "grace": 300}}
    with local_swarms(
        start(), NORTH | SOUTH, rounds=4, folder=tmp_path, rpc=chain_url, metric="accuracy", **terms
    ) as swarms:
        alone = f"0x{key_of(swarms.outer.home('south')).address.hex()}"
        assert swarmp2p(tmp_path, "invite", alone, "--max-weight", 5, "--home", "north", "--out", "alone.json") == 0
        run = Run(swarms, {name: Once(number) for number, name in enumerate(NORTH["north"])})
        result = trio.run(play, run)
        inner, _ = trio.run(past_of, swarms.inner["north"].manifest)
    run.one_model()
    assert {each.head for each in run.results.values()} == {result.head}
    assert (inner.stop_reason.name, inner.merged_rounds) == ("VOTE", 1)


@pytest.mark.long
def test_inner_owners_can_vote_to_reopen_the_outer_swarm(
    tmp_path: Path, chain_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def said(*arguments: object) -> str:
        capsys.readouterr()
        assert swarmp2p(tmp_path, *arguments) == 0, capsys.readouterr().err
        return capsys.readouterr().out.strip()

    with local_swarms(
        start(), NORTH, rounds=1, folder=tmp_path, rpc=chain_url, inner={"rounds": 9}, metric="accuracy"
    ) as swarms:
        trio.run(Run(swarms, learners(NORTH)).all)
        north = swarms.inner["north"]
        owner = ("--owner", f"0x{Invitation.load(swarms.outer.invitation('north')).invite.invitee.hex()}")
        said("vote", "reopen", "+2", *owner, "--home", "north", "--out", "reopen.json")
        sign = ("delegate", "sign", north.manifest, "swarm.toml", "reopen.json", "--home")
        assert swarmp2p(tmp_path, *sign, "north") == 1, "the outer founder is no inner owner"
        one, add = (
            said(*sign, north.home("ann")),
            ("vote", "sign", "swarm.toml", "reopen.json", *owner, "--home", "north"),
        )
        assert swarmp2p(tmp_path, *add, "--signature", one) == 1
        said(*add, "--signature", said(*sign, north.home("bob"), "--after", one))
        said("vote", "send", "swarm.toml", "reopen.json", "--home", "north")
        run = Run(swarms, learners(NORTH))
        trio.run(run.all)
    assert {each.rounds for each in run.results.values()} == {3}
    assert run.one_model()["batches"] == 3


@pytest.mark.long
def test_mismatched_or_forged_outer_invitation_is_rejected(tmp_path: Path, chain_url: str) -> None:
    async def opened(swarms: LocalSwarms, invitation: Path) -> None:
        options = swarms.options("south", "dan") | {"outer": Outer(swarms.outer.manifest, invitation)}
        async with NestedPeer.open(learner=Towards(0), weight=1, **options):
            pass

    with local_swarms(start(), {"west": ["eve"]} | SOUTH, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarms:
        with pytest.raises(InvitationRefused, match="not for the outer swarm 'the outer swarm'"):
            trio.run(opened, swarms, swarms.inner["south"].invitation("dan"))
        with pytest.raises(WrongChain, match="does not link the inner swarm 'south'"):
            trio.run(opened, swarms, swarms.outer.invitation("west"))
        unsigned = replace(Invitation.load(swarms.outer.invitation("south")), signatures=(bytes(65),))
        unsigned.save(tmp_path / "unsigned.json")
        with pytest.raises(InvitationRefused, match="forged or corrupted"):
            trio.run(opened, swarms, tmp_path / "unsigned.json")


@pytest.mark.long
def test_a_delegate_of_the_first_version_trains_and_is_replaced(tmp_path: Path, chain_url: str) -> None:
    """The members stop after two outer rounds, and finish with a new delegate, as the manual describes."""
    terms = {"rounds": 4, "folder": tmp_path, "rpc": chain_url, "outer": {"grace": 2}, "inner": {"rounds": 10}}
    with swarms_with_delegate(LEGACY_OUTER_MEMBERSHIP_CONTRACT_NAME, start(), NORTH, **terms) as swarms:
        before = Run(swarms, learners(NORTH))

        def stop_in_round_three(member: str, step: str, round_: int) -> None:
            if round_ == 3:
                for scope in before.scopes.values():
                    scope.cancel()

        before.on_step = stop_in_round_three
        trio.run(before.all)
        assert trio.run(past_of, swarms.outer.manifest)[0].merged_rounds == 2

        async def invite_new_delegate() -> bytes:
            founder = swarms.outer.home("north")
            address = await create_delegate(swarms.inner["north"].manifest, swarms.outer.manifest, founder)
            outer = load_manifest(swarms.outer.manifest)
            invitation = await invite(outer, key_of(founder), address, max_weight=1000, days=1)
            invitation.save(swarms.outer.invitation("north"))
            return invitation.invite.invitee

        new, after = trio.run(invite_new_delegate), Run(swarms, learners(NORTH))
        trio.run(after.all)
        view, _ = trio.run(past_of, swarms.outer.manifest)
    assert (after.one_model()["batches"], view.merged_rounds) == (4, 4)
    assert view.included == 1 << view.owned_by(new).index
