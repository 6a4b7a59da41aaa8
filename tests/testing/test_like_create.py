"""An in-memory swarm takes the arguments and defaults of `create`, and ends with the same model."""

import inspect
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import save_file

from swarmp2p import ConfigError, LearnerFailed, PeerSettings, SwarmPeer, SwarmWaiting, load_weights
from swarmp2p.control.terms.draft import DRAFT_ARGUMENTS
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.testing.memory_arguments import FOUNDER_ARGUMENTS, IGNORED_ARGUMENTS
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_all, run_memory_swarm
from swarmp2p.testing.running import describe_peers
from tests.peer.swarm_support import START, Average


class Weighted(Average):
    def __init__(self, number, weight=1):
        super().__init__(number)
        self.weight = weight

    def evaluate(self):
        return -super().evaluate()


class WithStatistics(Weighted):
    """Has a tensor that is not trained, which only the learner can say."""

    def get_weights(self):
        return {"mean": self.mean, "running": 2 * self.mean}

    def untrained(self):
        return ["running"]


def test_every_argument_of_create_has_a_meaning_in_memory():
    """If this fails, add the new argument to `SwarmDraft`, `MemberKeywords` or `IGNORED_ARGUMENTS`."""
    assert [*inspect.signature(SwarmPeer.create).parameters] == ["learner", "options"]
    assert set(CreateKeywords.__annotations__) == DRAFT_ARGUMENTS | FOUNDER_ARGUMENTS | IGNORED_ARGUMENTS
    assert all(f"`{name}`" in open_memory_swarm.__doc__ for name in IGNORED_ARGUMENTS)


async def test_the_learners_weights_count():
    learners = {"a": Weighted(2, weight=3), "b": Weighted(10, weight=1)}
    async with open_memory_swarm(START, [*learners], rounds=1, metric="loss") as swarm:
        await run_all(swarm, learners)
    assert learners["a"].mean == pytest.approx(4.0, abs=1e-3)


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"metric": "loss", "target": 0.1, "patience": 2, "rounds": None, "every": 0.5},
        {"colluders": 0, "leaders": 1, "min_updates": 1, "grace": 7, "epsilon": 8, "sync_interval": 3},
        {"draft": {"timing": {"merge_timeout": 900}, "local": {"speculative": True}}, "name": "own"},
    ],
)
async def test_the_manifest_is_that_of_create(arguments):
    async with open_memory_swarm(START, "ab", **arguments) as swarm:
        manifest = swarm.manifest
    expected = SwarmDraft({"members": 2, **arguments}).build(manifest.founders[0])
    expected = replace(expected, rule="weighted_mean/1", best_model_rule="combined").with_genesis(
        manifest.genesis, manifest.size, manifest.schema
    )
    assert manifest == replace(expected.with_contract(manifest.chain_id, manifest.contract), rpc=("memory:",))


@pytest.mark.integration
async def test_real_and_memory_swarms_end_with_the_same_model(chain_url, tmp_path):
    def learners():
        return {"north": WithStatistics(2, weight=2_000_000), "south": WithStatistics(10, weight=3_000_000)}

    settings = {
        "members": 2, "rounds": 2, "metric": "loss", "rule": "fedavgm", "codec": "int8", "rpc": chain_url,
        "listen": "127.0.0.1:0", "home": tmp_path / "north",
    }  # fmt: skip
    in_memory = learners()
    result = run_memory_swarm(in_memory, **settings)
    assert not (tmp_path / "north").exists()
    real = learners()
    async with (
        SwarmPeer.create(learner=real["north"], **settings) as north,
        SwarmPeer.join(north.ticket("south"), learner=real["south"], home=tmp_path / "south", listen="127.0.0.1:0"),
    ):
        assert await north.run() == result
    assert in_memory["north"].mean.tolist() == real["north"].mean.tolist()


@pytest.mark.integration
def test_a_loss_is_minimized_and_its_target_stops_the_swarm():
    result = run_memory_swarm({"a": Weighted(4), "b": Weighted(4)}, metric="loss", target=0.6, sync_interval=1)
    assert (result.reason, result.rounds) == ("target", 3)


def test_the_options_of_a_peer_apply_to_the_founder(tmp_path):
    learners = {"a": Weighted(2), "b": Weighted(10)}
    steps = []
    options = {"weight": 3, "content": EmbeddedStore, "on_step": lambda step, *_: steps.append(step)}
    run_memory_swarm(learners, folder=tmp_path, rounds=1, metric="loss", **options)
    assert load_weights(tmp_path / "b", "latest")["mean"] == pytest.approx(4.0, abs=1e-3)
    assert steps.count("submit") == 1
    assert [(tmp_path / name / "content").exists() for name in learners] == [True, False]


@pytest.mark.integration
def test_no_round_waits_for_a_founder_without_a_learner(tmp_path):
    save_file({"mean": np.full(3, 8, np.float32)}, tmp_path / "first.safetensors")
    learners = {"founder": None, "a": Weighted(2), "b": Weighted(6)}
    run_memory_swarm(
        learners,
        folder=tmp_path,
        rounds=1,
        sync_interval=1,
        initial_model=tmp_path / "first.safetensors",
        metric="accuracy",
    )
    assert load_weights(tmp_path / "founder", "latest")["mean"].tolist() == [6.0] * 3


@pytest.mark.integration
@pytest.mark.parametrize(("numbers", "rounds"), [((2, 6), 2), ((2, 2), 2), ((2, 2), 1)])
def test_a_folder_can_be_used_again(tmp_path, numbers, rounds):
    for number in numbers:
        run_memory_swarm(
            {"a": Weighted(number), "b": Weighted(number)}, folder=tmp_path, rounds=rounds, metric="accuracy"
        )
        assert load_weights(tmp_path / "b", "latest")["mean"] == pytest.approx(number, abs=1e-3)


def test_learners_need_names():
    with pytest.raises(ConfigError, match="`learners` must be a dict"):
        run_memory_swarm([Weighted(1), Weighted(2)], metric="accuracy")


async def test_a_stalled_peer_is_described_with_its_last_error():
    class Diverging(Weighted):
        def train(self, interval):
            self.mean = self.mean * np.nan

    async with open_memory_swarm(START, "a", metric="accuracy") as swarm, swarm.peer("a", Diverging(1)) as peer:
        unread = peer.events()
        events = peer.events()
        for kind in ("trouble", "applied"):  # The status has no error once the peer has reloaded the head.
            while (await events.receive()).kind != kind:
                pass
        assert "NaN" in describe_peers({"a": peer}, {"a": unread})


@pytest.mark.parametrize(
    ("options", "error", "named"),
    [
        ({"round": 3}, TypeError, "Did you mean 'rounds'"),
        ({"k_max": 3}, TypeError, "k_max"),
        ({"grace": 0}, ConfigError, "`grace`"),
        ({"maximize": "up"}, ConfigError, "`maximize`"),
        ({"members": 3}, ConfigError, "`members` is 3"),
        ({"draft": {"rewards": {"token": "0x" + "11" * 20}}}, ConfigError, "rewards"),
        ({"rounds": None, "timeout": 0}, SwarmWaiting, "a: round 1"),
    ],
)
def test_errors_name_their_cause(options, error, named):
    with pytest.raises(error, match=named):
        run_memory_swarm({"a": Weighted(1), "b": Weighted(2)}, metric="accuracy", **options)


def test_a_learners_error_is_raised_without_a_group():
    class Failing(Weighted):
        def train(self, interval):
            raise ZeroDivisionError

    with pytest.raises(LearnerFailed) as raised:
        run_memory_swarm({"a": Weighted(1), "b": Failing(2)}, metric="accuracy")
    assert isinstance(raised.value.__cause__, ZeroDivisionError)


@pytest.mark.parametrize("learners", [{"a": Average(1), "b": Weighted(2)}, {"a": Weighted(1), "b": Average(2)}])
def test_a_learner_without_a_weight_is_refused(learners):
    with pytest.raises(ConfigError, match="`weight`"):
        run_memory_swarm(learners, metric="accuracy")


async def test_fields_of_the_manifest_are_accepted(tmp_path):
    metric = Metric("error", False, None, 0.5)
    fields = {
        "f": 0,
        "k_max": 2,
        "fraction": 1.0,
        "metric": metric,
        "public": None,
        "settings": PeerSettings(slack=0.1),
    }
    async with open_memory_swarm(START, "ab", rounds=1, folder=tmp_path, **fields) as swarm:
        manifest = swarm.manifest
    assert (manifest.f, manifest.k_max, manifest.fraction) == (0, 2, 1.0)
    assert (manifest.metric, manifest.settings.slack) == (metric, 0.1)


async def test_a_setting_that_create_refuses_is_refused():
    with pytest.raises(ConfigError, match="`grace`"):
        async with open_memory_swarm(START, "ab", rounds=1, grace=0):
            pass


async def test_the_blocks_raise_a_learners_error_without_a_group(autojump_clock):
    class Failing(Weighted):
        def train(self, interval):
            raise ValueError("bad batch")

    with pytest.raises(LearnerFailed, match="bad batch"):
        async with open_memory_swarm(START, ["a"], metric="accuracy") as swarm, swarm.peer("a", Failing(1.0)) as peer:
            await peer.run()
