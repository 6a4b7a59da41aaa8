"""The final evaluation in a swarm, and which results each peer shares."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

from swarmp2p import ClassificationResults, ConfigError, SampleScores
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import VoteKind
from swarmp2p.dataplane.content.unixfs import parse_cid
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.peer import documents
from swarmp2p.peer.evaluation import evaluator, masked_sums, predictions
from swarmp2p.peer.evaluation.signed_results import (
    EvaluationStatementStore,
    ResultsTable,
    format_address_as_hex,
    statements_of_kind,
)
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm
from tests.peer.documents_support import push
from tests.peer.evaluation.made_up import pooled
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

NAMES = ("alice", "bob", "carol", "dave")
FIRST = {"mean": np.zeros(3, np.float32)}
TABLE = {"share_results": "table"}
EXACT = {"share_results": "exact"}
QUICK = replace(SHORT_TIMEOUT_PEER_SETTINGS, linger=2.0)


class Site(Average):
    """A learner whose model is a classification threshold."""

    def cases(self, threshold: float) -> ClassificationResults:
        values = np.linspace(-2, 5, 20 + int(self.number))
        truth = values + np.sin(7 * values) > self.number / 2
        return ClassificationResults(truth, 1 / (1 + np.exp(threshold - values)), calibration=self.number > 1)

    def evaluate(self) -> Any:
        return self.cases(float(self.mean[0]))


def sites() -> dict[str, Site]:
    return {name: Site(float(number)) for number, name in enumerate(NAMES, 1)}


async def run(swarm: MemorySwarm, learners: Mapping[str, Any], **options: Mapping[str, Any]) -> None:
    async def run_learner(name: str) -> None:
        async with swarm.peer(name, learners[name], **options.get(name, {})) as peer:
            async for _ in peer.rounds():
                pass

    with trio.fail_after(50):  # shorter than the peers' own timeouts
        async with trio.open_nursery() as nursery:
            for name in learners:
                nursery.start_soon(run_learner, name)


def tables(swarm: MemorySwarm, at: str) -> dict[str, ResultsTable]:
    names = {key.address: name for name, key in swarm.keys.items()}
    return {
        names[each.member]: each.says
        for each in statements_of_kind(
            EvaluationStatementStore(swarm.folder / at, swarm.manifest).statements(), ResultsTable
        )
    }


def results_in(swarm: MemorySwarm, table: ResultsTable) -> dict[Any, Any]:
    """Key the results by round, or by member name for local models."""
    names = {format_address_as_hex(key.address): name for name, key in swarm.keys.items()}
    return {names.get(each.trained_by or "", each.round): each for each in table.results}


@pytest.mark.parametrize("rule", ["weighted_mean", "weighted_mean;wire=int8"])
async def test_members_share_results_according_to_their_tell_and_lend_options(tmp_path: Path, rule: str) -> None:
    write_weights({"mean": np.full(3, 0.25, np.float32)}, own := tmp_path / "own.safetensors")
    async with open_quick_swarm(FIRST, NAMES, rounds=6, folder=tmp_path, rule=rule) as swarm:
        learners = sites()
        lends = {"share_local_model": True}
        await run(
            swarm,
            learners,
            alice=EXACT | lends | {"local_model": own},
            bob=EXACT,
            carol={"share_results": "numbers"} | lends,
        )

        found, state = tables(swarm, "dave"), swarm.chain.model.state()
        assert all(tables(swarm, name) == found for name in NAMES)
        results = {name: results_in(swarm, table) for name, table in found.items()}
        rounds = {4, 5, 6, state.best_round}
        assert {name: {*each} for name, each in results.items()} == {
            "alice": {*rounds, "alice", "carol"}, "bob": {*rounds, "alice", "bob", "carol"},
            "carol": {*rounds, "alice", "carol"},
        }  # fmt: skip
        last, best = (float(load_file(swarm.stores["dave"].path(each))["mean"][0]) for each in (state.head, state.best))
        for name in ("alice", "bob"):
            assert results[name]["alice"].scores == learners[name].cases(0.25).scores
            assert results[name][6].scores == learners[name].cases(last).scores
        assert results["carol"]["alice"].numbers == dict(learners["carol"].cases(0.25))
        assert not any(each.scores or each.correlations or each.details for each in results["carol"].values())
        assert [key for key, each in results["bob"].items() if each.details] == [state.best_round]
        assert not any(each.details for each in results["alice"].values()), "her script does not ask for calibration"
        assert (results["bob"]["alice"].alone, results["bob"]["carol"].alone) == (True, False)
        assert results["bob"]["carol"].scores != results["bob"][6].scores
        assert {float(each.mean[0]) for each in learners.values()} == {best}, "learners end with the best model"

        assert found["bob"].loan is None
        held = {name: swarm.stores[name].has(parse_cid(found["alice"].loan.model)) for name in NAMES}
        assert held == {"alice": True, "bob": False, "carol": False, "dave": False}
        assert [
            each.round
            for each in predictions.load_predictions(EvaluationStatementStore(tmp_path / "dave", swarm.manifest))
        ] == [state.best_round]


async def test_small_counts_stay_in_the_home_also_after_a_restart(tmp_path, caplog):
    class FewFailures(Average):
        def evaluate(self):
            return SampleScores({"failed": np.arange(40) < 3}, metrics={swarm.manifest.metric.name: 0.5})

    async with open_quick_swarm(FIRST, NAMES[:3], rounds=2, folder=tmp_path) as swarm:
        learners = {"alice": Site(1), "bob": Site(2), "carol": FewFailures(3)}
        assert all(min(learners[name].evaluate().scores.cases) < 10 for name in ("alice", "bob"))
        for _ in range(2):
            await run(swarm, learners, alice={"share_results": "numbers"}, bob=TABLE, carol=TABLE)
            found = tables(swarm, "carol")
            for result in (*found["alice"].results, *found["bob"].results):
                assert (result.is_redacted, result.scores, result.details) == (True, None, None)
                assert result.numbers == {name: round(value, 2) for name, value in result.numbers.items()}
                assert {"AUC"} <= result.numbers.keys() <= {"AUC", "accuracy", "Brier", "loss"}
            assert [len(table.results) for table in found.values()] == [3] * 3
            assert "failed" not in found["carol"].model_dump_json()
    assert "no longer gives the test results" not in caplog.text


async def test_per_case_scores_reach_the_other_members(tmp_path, caplog):
    class Regressor(Average):
        def evaluate(self):
            return SampleScores({"error": np.arange(10 + self.number)}, metrics={swarm.manifest.metric.name: 0.5})

    async with open_quick_swarm(FIRST, NAMES[:2], rounds=2, folder=tmp_path) as swarm:
        learners = {"alice": Regressor(1.0), "bob": Regressor(2.0)}
        await run(swarm, learners, alice=TABLE, bob=TABLE)
        details = [result.details for result in tables(swarm, "alice")["bob"].results if result.details]
        assert details == [learners["bob"].evaluate().details]
    assert "did not return a `ClassificationResults` object" not in caplog.text


@pytest.mark.parametrize("reports_are_late", [False, True])
async def test_the_last_model_is_evaluated_when_its_reports_make_it_the_best(tmp_path, monkeypatch, reports_are_late):
    class Improving(Site):
        def evaluate(self):
            values = np.linspace(0, 1, 40)
            return ClassificationResults(values > 0.5, np.where(values < self.mean[0] / 10, 0.9, values))

        def train(self, interval):
            self.mean = self.mean - 1

    def saved_rounds(name):
        store = EvaluationStatementStore(tmp_path / name, swarm.manifest)
        return [saved.round for saved in predictions.load_predictions(store) if saved.trained_by is None]

    def has_begun(name):
        return saved_rounds(name) if reports_are_late else getattr(tables(swarm, name).get(name), "loan", None)

    async def report_once_all_have_begun(self, metric, flags):
        while not all(map(has_begun, names)):
            await trio.sleep(0.05)
        earlier.update(round_ for name in names for round_ in saved_rounds(name))
        return await report(self, metric, flags)

    names, earlier, report = NAMES[:2], set(), InMemorySwarmContractClient.report
    monkeypatch.setattr(InMemorySwarmContractClient, "report", report_once_all_have_begun)
    monkeypatch.setattr(evaluator, "FINAL_REPORTS_TIMEOUT_AS_FRACTION_OF_LINGER", 0 if reports_are_late else 10)
    first = {"mean": np.full(3, 4, np.float32)}
    async with open_quick_swarm(
        first, names, rounds=2, folder=tmp_path, f=0, metric=Metric("accuracy", True, None, 0.0)
    ) as swarm:
        await run(
            swarm, {name: Improving(1) for name in names}, **dict.fromkeys(names, TABLE | {"share_local_model": True})
        )
        assert swarm.chain.model.state().best_round == 2
        assert earlier == ({1} if reports_are_late else set())
        for name in names:
            assert saved_rounds(name) == [2]
            assert {*names} <= {*results_in(swarm, tables(swarm, name)[name])}


async def test_lent_model_is_deleted_after_the_run(tmp_path: Path) -> None:
    write_weights({"mean": np.full(3, 0.25, np.float32)}, own := tmp_path / "own.safetensors")
    async with open_quick_swarm(FIRST, NAMES[:2], rounds=1, folder=tmp_path, f=0, settings=QUICK) as swarm:
        await run(
            swarm, {"alice": Site(1), "bob": Site(2)}, alice=TABLE | {"share_local_model": True, "local_model": own}
        )
        loan = parse_cid(tables(swarm, "bob")["alice"].loan.model)
        assert swarm.stores["alice"].has(loan)
        # Alice stays connected, with the table of an interrupted run.
        EvaluationStatementStore(tmp_path / "alice", swarm.manifest).sign_and_add(
            ResultsTable(tells="table", lends=True), swarm.keys["alice"]
        )
        async with swarm.peer("alice", None):
            assert not swarm.stores["alice"].has(loan)
            await run(swarm, {"bob": Site(2)}, bob=TABLE)
        assert {*results_in(swarm, tables(swarm, "alice")["bob"])} == {1}


async def test_an_offer_that_failed_during_training_is_repeated_before_the_exit(tmp_path, monkeypatch):
    """A member refuses offers while it starts, and a short run can end before the next attempt is due."""
    send, hosts = documents.send_request_and_read_response, set()

    async def fail_once(host, member, protocol, *arguments):
        if host.address == swarm.keys["alice"].address and protocol.endswith("/statements") and not hosts:
            hosts.add(host)
            raise PeerUnreachable("The member is still starting.")
        return await send(host, member, protocol, *arguments)

    monkeypatch.setattr(documents, "send_request_and_read_response", fail_once)
    monkeypatch.setattr(documents, "INITIAL_RETRY_DELAY", documents.MAX_DELIVERY_RETRY_DELAY)
    async with open_quick_swarm(FIRST, NAMES[:2], rounds=3, folder=tmp_path, f=0, settings=QUICK) as swarm:
        await run(swarm, {"alice": Site(1), "bob": Site(2)}, alice=TABLE)
        assert tables(swarm, "bob")["alice"].final


async def test_no_statements_are_written_if_no_member_shares_results(tmp_path: Path) -> None:
    async with open_quick_swarm(FIRST, NAMES[:3], rounds=2, folder=tmp_path) as swarm:
        await run(swarm, {name: Average(1.0) for name in NAMES[:3]})
    assert [*tmp_path.glob("*/sites")] == []


async def test_secure_aggregation_shares_only_summed_metrics(tmp_path: Path) -> None:
    async with open_quick_swarm(FIRST, NAMES, rounds=1, folder=tmp_path, rule="weighted_mean;wire=masked") as swarm:
        learners = sites()
        await run(swarm, learners, alice=TABLE, bob=TABLE, carol={"share_results": "numbers"})
        box, before = EvaluationStatementStore(tmp_path / "dave", swarm.manifest), tables(swarm, "dave")
        assert [(each.tells, each.results) for each in before.values()] == [("sums", ())] * 3
        scores, _ = masked_sums.aggregate_masked_site_scores(
            statements_of_kind(box.statements(), ResultsTable), before["bob"].share.model
        )
        whole = pooled([learners[name].evaluate() for name in NAMES[:3]]).scores
        assert (scores.cases, scores.right) == (whole.cases, whole.right)
        assert [*tmp_path.glob("*/sites/*/predictions"), *tmp_path.glob("*/sites/*/*.safetensors")] == []

        # A second sum with one more member would reveal that member's counts.
        swarm.manifest = replace(swarm.manifest, settings=QUICK)
        await run(swarm, learners, **dict.fromkeys(NAMES, TABLE))
        after = tables(swarm, "dave")
        assert after.pop("dave").share.masked == ""
        assert {name: each.share for name, each in after.items()} == {name: each.share for name, each in before.items()}


async def test_masked_members_share_results_by_site_but_never_their_last_update(tmp_path: Path) -> None:
    write_weights({"mean": np.full(3, 0.25, np.float32)}, own := tmp_path / "own.safetensors")
    terms = {"rule": "weighted_mean;wire=masked", "results_by_site": True}
    async with open_quick_swarm(FIRST, NAMES[:3], rounds=1, folder=tmp_path, **terms) as swarm:
        lends = EXACT | {"share_local_model": True}
        learners = {name: sites()[name] for name in NAMES[:3]}
        await run(swarm, learners, alice=lends | {"local_model": own}, bob=lends, carol=EXACT)
        found = tables(swarm, "carol")
        assert {table.tells for table in found.values()} == {"table"}
        assert found["bob"].loan is None
        assert results_in(swarm, found["carol"]).keys() & {*NAMES} == {"alice", "carol"}


async def test_masked_metric_sum_needs_more_than_two_members(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with open_quick_swarm(FIRST, NAMES[:3], rounds=1, folder=tmp_path, epsilon=8.0) as swarm:
        learners = {name: sites()[name] for name in NAMES[:3]}
        for learner in learners.values():
            learner.privacy_spent = lambda: {"data": None, "epsilon": 1.0, "budget": 8.0, "delta": 1e-5}
        await run(swarm, learners, alice=TABLE, bob=TABLE)
        assert [each.share.masked for each in tables(swarm, "carol").values()] == ["", ""]
    assert "left out of the securely aggregated metrics" in caplog.text


async def test_a_learner_without_metrics_gets_no_warning_about_cases(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class WithoutMetrics(Site):
        def evaluate(self) -> None:
            return None

    async with open_quick_swarm(FIRST, NAMES[:2], rounds=1, folder=tmp_path) as swarm:
        await run(swarm, {"alice": WithoutMetrics(1), "bob": WithoutMetrics(2)}, alice=TABLE, bob=TABLE)
    assert "`ClassificationResults`" not in caplog.text


async def test_final_evaluation_errors_do_not_stop_a_peer(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class FailsOnOneModel(Site):
        def evaluate(self) -> Any:
            if self.mean[0] == 77:
                raise RuntimeError("not this one")
            return super().evaluate()

    write_weights({"mean": np.full(3, 77, np.float32)}, odd := tmp_path / "odd.safetensors")
    write_weights({"other": np.zeros(3, np.float32)}, other := tmp_path / "other.safetensors")
    async with open_quick_swarm(FIRST, NAMES[:3], rounds=2, folder=tmp_path) as swarm:
        learners = {"alice": Site(1), "bob": FailsOnOneModel(2), "carol": Average(3)}
        lends = TABLE | {"share_local_model": True}
        await run(swarm, learners, alice=lends | {"local_model": odd}, bob=lends | {"local_model": other}, carol=TABLE)
        found = tables(swarm, "alice")
        assert {*results_in(swarm, found["bob"])} == {1, 2}
        assert {*results_in(swarm, found["carol"])} == {1, 2, "alice", "carol"}
        assert learners["bob"].mean[0] == learners["alice"].mean[0] != 77
    for said in ("not this one", "do not match the swarm's model"):
        assert said in caplog.text
    assert "`ClassificationResults`" not in caplog.text, "carol shares her plain metrics, as a regression does"


async def test_plain_metrics_cannot_be_shared_as_sums(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with open_quick_swarm(FIRST, NAMES[:3], rounds=1, folder=tmp_path, rule="weighted_mean;wire=masked") as swarm:
        await run(swarm, {name: Average(1) for name in NAMES[:3]}, alice=TABLE)
    assert "--share-results nothing" in caplog.text


async def test_a_lender_that_dies_is_not_waited_for(tmp_path: Path) -> None:
    async with open_quick_swarm(
        FIRST, NAMES, rounds=4, folder=tmp_path, settings=QUICK, grace=1, max_missed=1
    ) as swarm:
        learners = sites()

        async def die() -> None:
            async with swarm.peer("dave", learners["dave"], share_results="table", share_local_model=True) as peer:
                await peer.wait_for_round(0)
                while "dave" not in tables(swarm, "alice"):
                    await trio.sleep(0.05)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(die)
            await run(swarm, {name: learners[name] for name in NAMES[:3]}, alice=TABLE, bob=TABLE)
        assert {name: each.final is not None for name, each in tables(swarm, "carol").items()} == {
            "alice": True, "bob": True, "dave": False,
        }  # fmt: skip


async def test_reopened_swarm_is_evaluated_again(tmp_path: Path) -> None:
    async with open_quick_swarm(FIRST, NAMES[:2], rounds=1, folder=tmp_path, f=0) as swarm:
        options = TABLE | {"share_local_model": True}
        async with swarm.peer("alice", Site(1), **options) as alice, swarm.peer("bob", Site(2), **options) as bob:
            with trio.fail_after(50):
                for peer in (alice, bob):
                    await peer.wait_for_round(99)
                before = tables(swarm, "alice")["bob"]
                ballot = await alice.propose(VoteKind.REOPEN, arg=3)
                await bob._participation.main_loop.proposals.submit(
                    ballot.signed(bob.context.site.key, bob.context.domain)
                )
                for peer in (alice, bob):
                    while peer.status().merged_rounds < 3:
                        await peer.context.wait_for_new_view()
                    await peer.wait_for_round(99)
            after = tables(swarm, "alice")["bob"]
            assert after.final == str(alice.head) != before.final
            assert results_in(swarm, after)["alice"].model == tables(swarm, "bob")["alice"].loan.model
            assert results_in(swarm, after)["alice"].model != results_in(swarm, before)["alice"].model


async def test_a_learner_that_manages_its_rounds_is_compared_with_one_that_trained_alone(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(900, 10))
    y = (x.sum(axis=1) / 3 > rng.logistic(size=900)).astype(int)

    def make_learner(rows: slice) -> BoostingLearner:
        def evaluate() -> ClassificationResults:
            return ClassificationResults(y[500:], learner.predict_proba(x[500:]))

        learner = BoostingLearner(x[rows], y[rows], classes=[0, 1], max_trees=0, evaluate=evaluate)
        return learner

    learners = {"alice": make_learner(slice(470)), "bob": make_learner(slice(470, 500))}
    async with open_quick_swarm(learners["alice"].get_weights(), NAMES[:2], rounds=30, folder=tmp_path) as swarm:
        await run(swarm, learners, alice=TABLE | {"weight": 470}, bob=TABLE | {"weight": 30})
        results = results_in(swarm, tables(swarm, "alice")["bob"])
    alone = LogisticRegression().fit((x[470:500] - x[470:500].mean(0)) / x[470:500].std(0), y[470:500])
    expected = roc_auc_score(y[500:], x[500:] @ (alone.coef_[0] / x[470:500].std(0)))
    assert (results["bob"].alone, results["bob"].numbers["AUC"]) == (True, pytest.approx(expected, abs=0.002))
    assert learners["bob"].evaluate()["AUC"] == learners["alice"].evaluate()["AUC"] > expected + 0.03


async def test_a_restart_warns_if_a_model_no_longer_gives_the_shared_result(tmp_path, caplog) -> None:
    async with open_quick_swarm(FIRST, NAMES[:1], rounds=2, folder=tmp_path) as swarm:
        for number, warnings in ((2, 0), (2, 0), (3, 1)):
            await run(swarm, {"alice": Site(number)}, alice=TABLE | {"settings": replace(QUICK, linger=0.2)})
            assert caplog.text.count("no longer gives the test results") == warnings


async def test_statements_from_non_members_are_discarded(tmp_path: Path) -> None:
    async with open_quick_swarm(FIRST, NAMES[:3], rounds=1, folder=tmp_path) as swarm:
        box = EvaluationStatementStore(tmp_path / "elsewhere", swarm.manifest)
        made = [
            box.sign_and_add(ResultsTable(tells="table"), key) for key in (Key.from_seed("stranger"), swarm.keys["bob"])
        ]
        async with swarm.peer("alice", None), swarm.peer("bob", None) as bob:
            host, alice = bob.context.host, swarm.keys["alice"].address
            await host.wait_connected([alice])
            for data in (b"nonsense", *(box.path(each.cid).read_bytes() for each in made)):
                assert await push(host, alice, "statements", data) == {"wanted": []}
        assert EvaluationStatementStore(tmp_path / "alice", swarm.manifest).statements() == made[1:]


@pytest.mark.parametrize(
    ("terms", "options", "said"),
    [
        ({}, {"share_results": "all"}, 'Pass "votes", "numbers", "table" or "exact"'),
        ({}, {"share_results": "votes"}, "record that value on the blockchain"),
        ({}, {"share_local_model": True}, "Only a member that trains and shares its test results"),
        ({}, {"local_model": "nowhere.safetensors"}, r"The model file .*nowhere\.safetensors does not exist"),
        (
            {"metric": Metric("accuracy", True, None, 0.0, "votes")},
            {"share_results": "votes", "share_local_model": True},
            "Only a member that trains and shares its test results",
        ),
        (
            {"rule": "weighted_mean;wire=masked"},
            TABLE | {"share_local_model": True},
            "would undermine secure aggregation",
        ),
        ({"epsilon": 8.0}, TABLE | {"share_local_model": True}, "would undermine differential privacy"),
    ],
)
async def test_invalid_evaluation_options_are_rejected(
    tmp_path: Path, terms: dict[str, Any], options: dict[str, Any], said: str
) -> None:
    async with open_quick_swarm(FIRST, NAMES, rounds=1, folder=tmp_path, **terms) as swarm:
        with pytest.RaisesGroup(
            pytest.RaisesExc(ConfigError, match=said), allow_unwrapped=True, flatten_subgroups=True
        ):
            async with swarm.peer("alice", Site(1), **options):
                pass


@pytest.mark.parametrize("has_results", [False, True])
async def test_only_a_learner_with_test_results_gets_one_sites_sums(tmp_path: Path, has_results: bool) -> None:
    loaded = set()

    class Sums(Site):
        shares_statistics = True

        def get_weights(self) -> Any:
            return {"mean": np.full(3, self.number, np.float32)}

        def set_weights(self, weights: Mapping[str, Any]) -> None:
            super().set_weights(weights)
            loaded.add(float(weights["mean"][0]))

        def evaluate(self) -> Any:
            return super().evaluate() if has_results else None

    options = {"share_results": "numbers", "share_local_model": True}
    async with open_quick_swarm(FIRST, NAMES[:2], rounds=2, folder=tmp_path) as swarm:
        await run(swarm, {"alice": Sums(1.0), "bob": Sums(2.0)}, alice=options, bob=options)
    assert loaded - {0.0} == ({1.0, 1.5, 2.0} if has_results else {1.5})
