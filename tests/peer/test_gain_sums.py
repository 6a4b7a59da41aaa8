"""With `report = "sum"`, peers choose the model that their combined score favors, and nobody gets a single site's gain."""

import struct
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p import simulate
from swarmp2p.control.terms.manifest import WORK_WAIT_LIMIT, Metric
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.best_model import MaskedGain, ScoreComparison
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.gain_sums import FIXED_POINT_SCALE, MODULUS, add_summands
from swarmp2p.dataplane.network.messages import decode_score_comparison, encode_cbor_list, encode_score_comparison
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.peer.hosting.succession import waiting_for
from swarmp2p.peer.main_loop import PeerMainLoop
from swarmp2p.peer.notices import score_exchange
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.round.apply import ModelLoader
from swarmp2p.testing.memory_network import MemoryHost
from swarmp2p.testing.memory_swarm import run_all
from tests.cli.in_process import swarmp2p
from tests.peer.memory_swarm_support import PATIENT
from tests.peer.swarm_support import START
from tests.peer.test_score_exchange import ROBUST, Scripted, choose, train
from tests.quick_swarm import WEIGHT, open_quick_swarm

pytestmark = pytest.mark.integration

ARCHIVE = Path(__file__).parents[2] / "interop/released/gain_sums/1"
LOSS = Metric("loss", False, None, 0.0, "sum")
CENTER = [0.713579, 0.312457, 0.653197]
"""The losses of a site that has the cases. The second model is far better than both others."""
CLINICS = [[0.131579, 0.142683, 0.121793], [0.171359, 0.195731, 0.163917], [0.151973, 0.157319, 0.139751]]
"""The losses of sites for which the second model is a little worse than both others."""
SITES = [CENTER, *CLINICS[:2]]


@pytest.fixture
def sent(monkeypatch):
    """The comparisons that the peers have encoded."""
    comparisons = set()

    def encode(comparison):
        comparisons.add(comparison)
        return encode_score_comparison(comparison)

    monkeypatch.setattr(score_exchange, "encode_score_comparison", encode)
    return comparisons


def masked_gains(sent, round_=None):
    return [each.masked.value for each in sent if each.masked and round_ in (None, each.round)]


@asynccontextmanager
async def open_swarm(folder, sites, **settings):
    """Yield a swarm and its learners by name."""
    learners = {f"site{index}": Scripted(own) for index, own in enumerate(sites)}
    settings = {"settings": PATIENT, "min_updates": len(sites), "rounds": len(sites[0])} | settings
    async with open_quick_swarm(START, [*learners], folder=folder, metric=LOSS, **settings) as swarm:
        yield swarm, learners


async def run_members(swarm, learners, **options_by_name):
    async def take_part(name):
        async with swarm.peer(name, learners[name], **options_by_name.get(name, {})) as peer:
            await peer.run()

    async with trio.open_nursery() as nursery:
        for name in learners:
            nursery.start_soon(take_part, name)


@pytest.mark.parametrize(
    ("sites", "report", "settings", "best"),
    [
        (SITES, "votes", {}, 3),
        (SITES[:2], "sum", {}, 2),
        ([CENTER, *CLINICS], "sum", {}, 2),
        (SITES, "sum", {"rule": "weighted_mean/1;wire=masked"}, 2),
    ],
    ids=["votes", "two sites", "four sites", "masked updates"],
)
async def test_a_large_change_at_one_site_outweighs_small_ones(tmp_path, sites, report, settings, best):
    assert await choose(tmp_path, sites, name="loss", report=report, **settings) == [best, 3]


@pytest.mark.parametrize(("weight", "best"), [(200, 2), (400, 3)])
async def test_a_gain_counts_by_the_samples_of_its_site(tmp_path, weight, best):
    sites = [[0.9, 0.3, 0.6], [0.3, 0.2, 0.19], [0.3, 0.2, 0.199]]
    async with open_swarm(tmp_path, sites) as (swarm, learners):
        await run_members(swarm, learners, site1={"weight": weight})
        assert swarm.chain.model.best_round == best


async def test_only_the_sum_reaches_another_member(tmp_path, sent, monkeypatch):
    traffic = []
    publish = MemoryHost.publish

    async def record(host, topic, data):
        traffic.append(data)
        await publish(host, topic, data)

    monkeypatch.setattr(MemoryHost, "publish", record)
    async with open_swarm(tmp_path, SITES) as (swarm, learners):
        await run_all(swarm, learners)
        assert swarm.chain.model.best_round == 2
        reports = await swarm.chain.control(bytes(20)).reports(0, 10**6)
    assert {report.metric for report in reports} == {0}
    assert {(each.gain, each.loss or 0) for each in sent} == {(None, 0), (-0.4, 0), (1, 0)}
    assert set(map(encode_score_comparison, sent)) <= set(traffic)
    for round_ in (2, 3):
        parts = masked_gains(sent, round_)
        gain = sum(own[round_ - 2] - own[round_ - 1] for own in SITES)
        assert add_summands(parts) / FIXED_POINT_SCALE == pytest.approx(WEIGHT * gain)
        assert {add_summands(some) for size in (1, 2) for some in combinations(parts, size)} == {None}
    for name, own in zip(learners, SITES, strict=True):
        files = [path.read_bytes() for other in learners.keys() - {name} for path in files_in(tmp_path / other)]
        assert files
        assert not [form for form in encodings_of(own) if any(form in data for data in [*traffic, *files])]


def files_in(folder):
    return [path for path in folder.rglob("*") if path.is_file()]


def encodings_of(scores):
    """Yield the scores, their differences and the weighted differences, as floats and as text."""
    gains = [first - second for first in scores for second in scores if first != second]
    for value in [*scores, *gains, *(WEIGHT * gain for gain in gains)]:
        yield from (struct.pack(format_, value) for format_ in (">d", "<d"))
        yield f"{abs(value):.6f}".encode()


@pytest.mark.parametrize(
    "sites",
    [[CENTER, CENTER, CENTER], [CENTER, CLINICS[0], [0.2] * 3], [CENTER, CLINICS[0], [1e4, 5e4, 1e3]]],
    ids=["all agree", "the third is unchanged", "the third is broken"],
)
async def test_there_is_no_needless_sum_and_none_of_two_gains(tmp_path, sent, sites):
    await choose(tmp_path, sites, name="loss", report="sum")
    assert sent
    assert not masked_gains(sent)
    assert {each.loss for each in sent} <= {None, 0, 1e4}


async def test_a_robust_rule_keeps_the_strict_votes(tmp_path, sent):
    assert await choose(tmp_path, SITES, name="loss", report="sum", **ROBUST) == [3, 3]
    assert {(each.gain, each.mask_key, each.loss) for each in sent} == {(gain, b"", None) for gain in (None, -1, 1)}


@pytest.mark.parametrize("reason", ["no score", "votes", "budget"])
async def test_without_the_third_gain_the_votes_decide(tmp_path, sent, reason):
    async with open_swarm(tmp_path, SITES, min_updates=2) as (swarm, learners):
        third = learners["site2"]
        if reason == "no score":
            third.scores = [None] * 3
        if reason == "budget":
            third.privacy_budget = PrivacyBudget(None, epsilon=8)
        await run_members(swarm, learners, site2={"share_results": "votes"} if reason == "votes" else {})
        assert swarm.chain.model.judged_round == 3
    assert not masked_gains(sent)


async def test_when_one_of_three_has_gone_the_others_neither_wait_nor_add_their_gains(tmp_path, sent):
    sites = [[own[0], own[0], *own] for own in SITES]
    async with (
        open_swarm(tmp_path, sites, min_updates=2) as (swarm, learners),
        trio.open_nursery() as nursery,
        swarm.peer("site2", learners.pop("site2")) as peer,
    ):
        nursery.start_soon(run_members, swarm, learners)
        await peer.wait_for_round(1)
    assert swarm.chain.model.judged_round == 5
    assert not masked_gains(sent)


def test_a_simulated_member_with_a_budget_withholds_its_gain_too():
    def make_learner(member):
        learner = Scripted(SITES[member])
        learner.privacy_budget = PrivacyBudget(None, epsilon=8) if member == 2 else None
        return learner

    assert simulate(make_learner, members=3, rounds=3, sync_interval=1, metric="loss", report="sum").best_round == 3


async def test_a_member_that_leaves_cannot_be_subtracted(tmp_path, sent):
    """The last three models are the same to every site, so two sums would differ by the gain of the one that left."""
    sites = [[0.3, 0.9, 0.9, 0.9], *([0.2, last, last, last] for last in (0.19, 0.18, 0.17))]
    async with open_swarm(tmp_path, sites, min_updates=3) as (swarm, learners):
        learners["site3"].scores[2:] = [None, None]
        await run_all(swarm, learners)
        assert swarm.chain.model.judged_round == 4
    assert [len(masked_gains(sent, round_)) for round_ in (2, 3, 4)] == [4, 0, 0]


async def test_after_a_restart_members_add_nothing_to_another_sum_for_the_same_model(tmp_path, sent, monkeypatch):
    submit = PeerMainLoop._submit
    is_summed = trio.Event()

    async def stop_before_voting_on_the_second_model(loop, action):
        if loop._ctx.view.head_round == 2:
            if len(masked_gains(sent, 2)) == 4:
                is_summed.set()
            await trio.sleep_forever()
        await submit(loop, action)

    sites = [[0.7, 0.3, 0.9, 0.9], *([*own, own[-1]] for own in CLINICS)]
    async with open_swarm(tmp_path, sites, min_updates=3) as (swarm, learners):
        with monkeypatch.context() as patch:
            patch.setattr(PeerMainLoop, "_submit", stop_before_voting_on_the_second_model)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_members, swarm, learners)
                await is_summed.wait()
                nursery.cancel_scope.cancel()
        assert swarm.chain.model.judged_round < 2
        await run_members(swarm, {f"site{index}": Scripted(own) for index, own in enumerate(sites[:3])})
        assert swarm.chain.model.judged_round == 4
    assert [len(masked_gains(sent, round_)) for round_ in (2, 3)] == [4, 3]


@pytest.mark.parametrize(
    "falsify",
    [
        lambda each: replace(each, masked=None),
        lambda each: replace(each, masked=None, mask_key=bytes(32)),
        lambda each: replace(each, masked=each.masked and MaskedGain(each.masked.members, MODULUS // 3)),
        lambda each: replace(each, masked=MaskedGain(0b100, 10**100)),
        lambda each: replace(each, masked=MaskedGain(2**255 + 7, 10**100)),
    ],
    ids=["withheld", "invalid key", "wrong masks", "a sum of its own", "unknown members"],
)
async def test_a_false_part_leaves_the_decision_to_the_votes(tmp_path, monkeypatch, falsify):
    receive = score_exchange.ScoreExchange._on_comparison

    def receive_falsified(exchange, author, data):
        comparison = decode_score_comparison(data)
        if exchange._peer.view.member(author).index == 2 and comparison.mask_key:
            data = encode_score_comparison(falsify(comparison))
        receive(exchange, author, data)

    monkeypatch.setattr(score_exchange.ScoreExchange, "_on_comparison", receive_falsified)
    async with open_swarm(tmp_path, SITES) as (swarm, learners):
        await run_all(swarm, learners)
        assert (swarm.chain.model.best_round, swarm.chain.model.judged_round) == (3, 3)


async def test_a_lost_part_is_asked_for_again(tmp_path, monkeypatch):
    send = MessageDelivery.send

    def lose_masked_gains(delivery, topic, data, *others):
        if topic != score_exchange.SCORES_TOPIC or not decode_score_comparison(data).masked:
            send(delivery, topic, data, *others)

    monkeypatch.setattr(MessageDelivery, "send", lose_masked_gains)
    assert await choose(tmp_path, SITES, name="loss", report="sum") == [2, 3]


@pytest.mark.parametrize("sites", [2, 3])
async def test_a_site_that_validates_for_minutes_is_in_the_sum(tmp_path, monkeypatch, sites):
    make_report = ModelLoader._make_report

    async def delay_the_center(loader, head, metric):
        await trio.sleep(120 if metric in CENTER else 0)
        return await make_report(loader, head, metric)

    monkeypatch.setattr(ModelLoader, "_make_report", delay_the_center)
    project_timing = {"offline_grace": 2, "grace": WORK_WAIT_LIMIT}
    async with open_swarm(tmp_path, SITES[:sites], min_updates=2, **project_timing) as (swarm, learners):
        await run_all(swarm, learners)
        assert swarm.chain.model.best_round == 2


def test_stored_terms_keep_their_signature_and_never_shrink_to_a_sum_of_two():
    terms = load_manifest(ARCHIVE / "swarm.toml")
    assert (terms.only_votes, terms.asks_for_sums, terms.initial_members) == (True, True, 3)
    assert not replace(terms, epsilon=8.0).asks_for_sums
    assert waiting_for(terms, 3).asks_for_sums
    assert waiting_for(terms, 2).metric.report == "votes"
    assert waiting_for(replace(terms, initial_members=2), 2).asks_for_sums


@pytest.mark.parametrize("masked", [None, MaskedGain(2**255 + 6, MODULUS - 1)])
def test_a_comparison_keeps_its_key_and_its_masked_gain(masked):
    comparison = ScoreComparison(7, 3, 0.1, 120, 0.0, b"k" * 32, masked)
    assert decode_score_comparison(encode_score_comparison(comparison)) == comparison


@pytest.mark.parametrize(
    "fields", [[bytes(31)], [bytes(32), b"\7"], [bytes(32), b"\7", bytes(127)], [bytes(32), 7, bytes(128)]]
)
def test_an_invalid_masked_gain_is_refused(fields):
    with pytest.raises(MessageRefused):
        decode_score_comparison(encode_cbor_list(["score", 7, 3, bytes(8), 1, bytes(8), *fields]))


async def test_real_peers_choose_by_the_sum(tmp_path):
    async with open_swarm(tmp_path, SITES, real_layers=True, settings=None) as (swarm, learners):
        best, latest = await train(swarm, learners)
    assert (round(float(best["mean"][0])), round(float(latest["mean"][0]))) == (2, 3)


SCRIPT = f"""
import numpy as np
from swarmp2p import partition_indices
from swarmp2p.adapters.numpy import SwarmCallback

(site,) = partition_indices(np.zeros(3, int))
weights = {{"batches": np.zeros(1)}}

def evaluate():
    return {{"loss": {SITES}[site][round(weights["batches"][0] / 20) - 1]}}

with SwarmCallback(weights=weights, weight=10, evaluate=evaluate) as callback:
    while not callback.stopped:
        weights["batches"] += 1
        callback.on_batch_end()
"""


def test_the_simulation_of_a_new_project_chooses_by_the_sum(tmp_path):
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    (tmp_path / "project/program/train.py").write_text(SCRIPT)
    options = ("--members=3", "--rounds=3", "--no-sandbox", "--export-best=best.safetensors")
    assert swarmp2p(tmp_path / "project", "simulate", *options) == 0
    assert load_file(tmp_path / "project/best.safetensors")["batches"] == pytest.approx([40])
