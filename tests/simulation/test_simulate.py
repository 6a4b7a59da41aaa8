"""The public `simulate` API and the history that it returns."""

import json
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from swarmp2p import simulate
from swarmp2p.core.errors import ConfigError, InvalidUpdate, SchemaMismatch
from swarmp2p.simulation import SimulatedRound, by_column
from tests.simulation.simulate_support import NUMBERS, Average


def test_swarm_matches_central_training_and_beats_local_training(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[SimulatedRound] = []
    history = simulate(
        Average,
        NUMBERS,
        partition=by_column(NUMBERS // 25),
        rounds=3,
        evaluate=lambda learner: -abs(learner.weights["mean"][0] - 49.5),
        compare=True,
        on_round=seen.append,
    )
    assert seen == history.rounds
    assert [each.number for each in seen] == [1, 2, 3]
    assert list(seen[0].members) == ["0.0", "1.0", "2.0", "3.0"] == list(history.alone)
    assert seen[-1].members["0.0"]["error"] == pytest.approx(49.5 - 12, abs=0.01)
    assert history.metric == pytest.approx(0, abs=0.01)
    assert history.alone["0.0"]["metric"] == pytest.approx(12 - 49.5, abs=0.01)
    assert history.at_home["0.0"]["error"] == pytest.approx(0, abs=0.01)
    assert [each["metric"] for each in history.central] == pytest.approx([0, 0, 0], abs=0.01)
    history.save(tmp_path / "final.safetensors", "latest")
    assert load_file(tmp_path / "final.safetensors")["mean"] == history.final["mean"] == pytest.approx(49.5, abs=0.01)
    assert not caplog.messages
    history.save(tmp_path / "final.ckpt", "latest")
    assert load_file(tmp_path / "final.ckpt") == load_file(tmp_path / "final.safetensors")
    assert caplog.messages[0].startswith(
        "final.ckpt is saved in safetensors format, despite its extension. Rename it to final.safetensors"
    )


def test_comparison_separates_local_from_cross_site_scores() -> None:
    class WithSeparateTests(Average):
        def __init__(self, numbers: Any, member: int | None) -> None:
            super().__init__(numbers)
            self.member = member

        def evaluate(self) -> dict[str, float]:
            return Average.evaluate(SimpleNamespace(weights=self.weights, numbers=NUMBERS.reshape(2, 50)[self.member]))

    history = simulate(WithSeparateTests, NUMBERS, partition=by_column(NUMBERS // 50), rounds=4, compare=True)
    home, alone, swarm, central = [line.split() for line in history.comparison().splitlines()]
    assert [home[:2], alone[0], swarm[0], central[0]] == [["at", "home"], "alone", "swarm", "central"]
    assert float(home[2]) > 0.99
    assert float(alone[1]) == pytest.approx((1 + 1 / 51) / 2, abs=0.01)
    assert float(swarm[1]) == pytest.approx(float(central[1]), abs=0.01) == pytest.approx(1 / 26, abs=0.01)


def test_shared_test_set_gives_all_members_the_same_metric() -> None:
    class Same(Average):
        def evaluate(self) -> dict[str, float]:
            return {"error": abs(float(self.weights["mean"][0]) - 49.5) / 3}

    history = simulate(Same, NUMBERS, members=7, rounds=2, compare=True)
    assert {each["error"] for each in history.rounds[-1].members.values()} == {history.metric}
    assert history.at_home == history.alone
    assert [line.split()[0] for line in history.comparison().splitlines()] == ["alone", "swarm", "central"]


def merged(**settings: Any) -> list[str]:
    return [each.merged for each in simulate(Average, NUMBERS, **{"members": 3, "rounds": 3, **settings}).rounds]


def test_seed_determines_the_result_and_global_rng_state_is_preserved() -> None:
    np.random.seed(5)
    first = merged()
    drawn = np.random.random()
    np.random.seed(5)
    assert drawn == np.random.random()
    assert merged() == first
    assert merged(seed=1)[0] != first[0]
    assert len({*first}) == 3


@pytest.mark.integration
def test_multiple_processes_give_the_results_of_one() -> None:
    settings: dict[str, Any] = {"members": 5, "compare": True, "rounds": 2, "rule": "fedavgm;wire=int8"}
    alone, shared = (simulate(Average, NUMBERS, processes=processes, **settings) for processes in (1, 2))
    assert [each.merged for each in shared.rounds] == [each.merged for each in alone.rounds]
    assert (shared.alone, shared.central) == (alone.alone, alone.central)
    assert shared.rounds[1].members == alone.rounds[1].members


def test_learner_exception_reaches_the_caller() -> None:
    class Broken(Average):
        def train(self, interval: int) -> None:
            raise ZeroDivisionError("in the user's code")

    for processes in (1, 2):
        with pytest.raises(ZeroDivisionError, match="in the user's code"):
            simulate(Broken, NUMBERS, processes=processes)


def test_recreated_learners_match_persistent_ones() -> None:
    class Counted(Average):
        made = 0

        def __init__(self, numbers: Any, member: int) -> None:
            super().__init__(numbers)
            type(self).made += 1
            self.member = member

    apart = simulate(Counted, NUMBERS, members=4, rounds=2, keep_learners=False, apply="elastic;alpha=0.5")
    made, Counted.made = Counted.made, 0
    kept = simulate(Counted, NUMBERS, members=4, rounds=2, apply="elastic;alpha=0.5")
    assert (made, Counted.made) == (4 * 3 + 2, 4)  # Two more provide the initial model and the metric.
    assert apart.metric == pytest.approx(kept.metric, abs=0.01)


def test_members_can_share_one_model_instance() -> None:
    """Each turn loads the weights again."""
    model = Average(NUMBERS)

    def shared(numbers: Any) -> Any:
        class Shared(Average):
            def __init__(self) -> None:
                self.numbers = numbers

            weights = property(lambda self: model.weights, lambda self, weights: setattr(model, "weights", weights))  # type: ignore[assignment]

        return Shared()

    first = {"mean": np.zeros(1, np.float32)}
    together = simulate(shared, NUMBERS, members=4, rounds=3, initial_model=first, compare=True)
    apart = simulate(Average, NUMBERS, members=4, rounds=3, initial_model=first, compare=True)
    assert together.metric == pytest.approx(apart.metric, abs=0.01)
    assert [each["error"] for each in together.central] == pytest.approx(
        [each["error"] for each in apart.central], abs=0.01
    )


def test_nan_update_is_excluded_from_the_merge(caplog: pytest.LogCaptureFixture) -> None:
    class Diverging(Average):
        def __init__(self, numbers: Any, member: int) -> None:
            super().__init__(numbers)
            self.member = member

        def train(self, interval: int) -> None:
            super().train(interval)
            if self.member in ill:
                self.weights = {"mean": np.full(1, np.nan, np.float32)}

    ill = {1}
    history = simulate(Diverging, NUMBERS, members=["Aarau", "Basel", "Chur"], rounds=2)
    assert [each.included for each in history.rounds] == [2, 2]
    assert "member Basel, because its weights cannot be aggregated" in caplog.text
    ill = {0, 1, 2}
    with pytest.raises(InvalidUpdate, match="No member produced a valid update in round 1\\."):
        simulate(Diverging, NUMBERS, members=3)


@pytest.mark.integration
def test_history_exports_json_csv_a_table_and_a_plot(tmp_path: Path) -> None:
    history = simulate(Average, NUMBERS, members=2, rounds=2)
    told = json.loads(history.to_json(tmp_path / "history.json"))
    assert told == json.loads((tmp_path / "history.json").read_text())
    assert told["rounds"][1]["members"]["1"] == history.rounds[1].members["1"]
    lines = history.to_csv(tmp_path / "history.csv").splitlines()
    assert len(lines) == 1 + 2 * 2 * 3  # rounds, metrics, and the swarm with both members
    assert lines[1] == f"1,,accuracy,{history.rounds[0].metric!r}"
    assert (tmp_path / "history.csv").read_text().splitlines() == lines
    head, *rows = (line.split() for line in history.table().splitlines())
    assert head == ["round", "accuracy", "lowest", "highest", "seconds", *[*history.rounds[0].metrics][1:]]
    assert [row[0] for row in rows] == ["1", "2"]
    assert {len(row) for row in rows} == {len(head)}
    assert sorted(np.concatenate([*history.parts.values()])) == [*range(len(NUMBERS))]
    assert repr(history) == history.table()
    notebook: Any = history.plot(tmp_path / "curves.pdf")
    assert notebook._repr_png_().startswith(b"\x89PNG")
    assert str(history.rounds[0]).startswith("round 1: accuracy 0.")


@pytest.mark.parametrize(
    ("settings", "kind", "said"),
    [
        ({"rounds": 0}, ConfigError, "Invalid value for `rounds`: 0"),
        ({"members": 0}, ConfigError, "Invalid value for `members`: 0"),
        ({"members": []}, ConfigError, "Cannot simulate 0 members"),
        ({"members": "ten"}, ConfigError, "Invalid value for `members`: 'ten'"),
        ({"members": 300}, ConfigError, "A round aggregates 1 to 256 updates"),
        ({"members": ["a", "a"]}, ConfigError, "`members` contains duplicate names"),
        ({"members": 101}, ConfigError, "assigns no data to member 100"),
        (
            {"members": 3, "partition": by_column(NUMBERS // 50)},
            ConfigError,
            "has 2 parts, but `members` specifies 3 members",
        ),
        (
            {"members": ["a", "b"], "partition": by_column(NUMBERS // 50)},
            ConfigError,
            "the partition's parts: 0.0, 1.0",
        ),
        ({"partition": by_column}, ConfigError, r"Call the function: `partition=by_column\(…\)"),
        ({"members": 2, "partition": lambda *_: [[0], [100]]}, ConfigError, "out-of-range row indices to member 1"),
        (
            {"members": 2, "partition": lambda *_: None},
            ConfigError,
            "The partition function returned an invalid value: None. Return a list",
        ),
        ({"members": 1, "partition": lambda *_: [[True]]}, ConfigError, "boolean mask for member 0 has 1 entries, but"),
        ({"seed": "one"}, ConfigError, "`seed`: 'one'. Pass a non-negative integer"),
        ({"seed": -1}, ConfigError, "`seed`: -1. Pass a non-negative integer"),
        ({"rule": "mean"}, ConfigError, "Unknown merge rule"),
        ({"rule": len}, ConfigError, "`rule`.*must be a string"),
        ({"apply": 0.9}, ConfigError, "`apply`: 0.9 must be a string"),
        ({"rule": "krum", "members": 4}, ConfigError, "krum/1;f=1 needs at least 5 updates"),
        ({"apply": "mix"}, ConfigError, "Unknown value for the `apply` setting"),
        ({"initial_model": {"mean": np.zeros(2, np.float32)}}, SchemaMismatch, "mean"),
        ({"data": None}, ConfigError, "Cannot call `make_learner` with no data"),
        (
            {"data": (NUMBERS, NUMBERS[:9])},
            ConfigError,
            "must all have the same length, but they have 9 and 100 samples",
        ),
        ({"data": 5}, ConfigError, "`data`: an object of type int has no length"),
        ({"data": "patients.csv"}, ConfigError, "got the string or path 'patients.csv'. Load the file first"),
        ({"data": [NUMBERS, NUMBERS]}, ConfigError, r"no data to member 2.* as a tuple, not a list: data=\(x, y\)"),
        ({"make_learner": Average(NUMBERS)}, ConfigError, "`make_learner` must be callable, but got"),
        ({"data": None, "partition": "equal"}, ConfigError, "`partition` was passed without `data`"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_arguments_are_rejected(settings: dict[str, Any], kind: type[Exception], said: str) -> None:
    with pytest.raises(kind, match=said):
        simulate(**{"make_learner": Average, "data": NUMBERS, "rounds": 1, **settings})


def test_partition_may_return_boolean_masks() -> None:
    low = NUMBERS < 50
    marked, numbered = (
        simulate(Average, NUMBERS, members=2, rounds=2, partition=lambda *_, parts=parts: parts).table()
        for parts in ([low, ~low], [np.flatnonzero(low), np.flatnonzero(~low)])
    )
    assert marked.splitlines()[1].split()[:4] == numbered.splitlines()[1].split()[:4]


def test_missing_metrics_cause_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    class Unjudged(Average):
        def evaluate(self) -> Any:
            return None

    simulate(Unjudged, NUMBERS, members=2, rounds=2)
    assert [record.getMessage().partition(".")[0] for record in caplog.records] == [
        "No evaluation metrics were reported"
    ]


class Finite(Average):
    """Trains as many intervals as it has numbers."""

    def __init__(self, numbers: Any) -> None:
        super().__init__(numbers)
        self.left = len(numbers)

    @property
    def finished(self) -> bool:
        return self.left == 0

    def train(self, interval: int) -> None:
        assert self.left > 0, "it had finished"
        super().train(interval)
        self.left -= 1


def test_simulation_stops_when_all_learners_have_finished() -> None:
    parts = by_column(np.repeat(["once", "thrice", "six times"], [1, 3, 6]))
    history = simulate(Finite, NUMBERS[:10], partition=parts, rounds=50)
    assert [each.included for each in history.rounds] == [3] * 6, "who has finished is in them"


class Memorizer:
    """Remembers the rows that it trains on, and reports the share of its test rows that the model has seen."""

    def __init__(self, rows: Any, seed: int = 0) -> None:
        self.tests, self.rows = np.array_split(np.random.default_rng(seed).permutation(rows), [len(rows) // 4])
        self.seen = np.zeros(100, np.float32)

    def train(self, interval: int) -> None:
        self.seen[self.rows] = 1

    def evaluate(self) -> dict[str, float]:
        return {"leaked": float((self.seen[self.tests] > 0).mean()), "known": float((self.seen > 0).sum())}

    def get_weights(self) -> Mapping[str, Any]:
        return {"seen": self.seen.copy()}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.seen = weights["seen"]


@pytest.mark.parametrize("members", [1, 5])
@pytest.mark.parametrize("make", [Memorizer, lambda rows, member: Memorizer(rows, 9 if member is None else member)])
def test_the_pooled_model_is_never_tested_on_its_training_rows(make: Any, members: int) -> None:
    history = simulate(make, np.arange(100), members=members, rounds=2, compare=True, maximize=False)
    assert history.central == [{"leaked": 0, "known": 75}] * 2
    assert history.rounds[-1].metrics == {"leaked": 0, "known": 75}


@pytest.mark.parametrize(("finishing", "included"), [(1, [4, 3, 3]), (3, [4])])
def test_finished_members_stay_out_of_a_masked_sum(finishing: int, included: list[int]) -> None:
    class Finishing(Average):
        def __init__(self, numbers: Any, member: int) -> None:
            super().__init__(numbers)
            self.finishes, self.finished = member < finishing, False

        def train(self, interval: int) -> None:
            self.finished = self.finishes

    history = simulate(Finishing, NUMBERS, members=4, rounds=3, rule="weighted_mean;wire=masked")
    assert [each.included for each in history.rounds] == included


def test_on_start_follows_the_creation_of_each_learner_before_any_member_trains() -> None:
    events: list[object] = []

    def make_learner(numbers: Any) -> Average:
        events.append("created")
        return Average(numbers)

    simulate(
        make_learner,
        NUMBERS,
        members=2,
        rounds=1,
        on_start=lambda *counts: events.append(counts),
        on_turn=lambda *_: events.append("turn"),
    )
    assert events == [(0, 2), "created", (1, 2), "created", (2, 2), "turn", "turn"]
