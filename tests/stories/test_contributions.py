"""The contributions stay true when members come and go, and when the swarm gets more rounds."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.common.ports import free_ports
from tests.cli.in_process import swarmp2p
from tests.combinations.interruptions import FOUNDER
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes
from tests.stories.support import MANY_ROUNDS, ROWS, SITES, check_results, count_merges, finish, make_tallies, watchdog

pytestmark = [pytest.mark.integration, pytest.mark.long]


async def test_all_members_count_a_late_joiner_a_leaver_and_a_replacement_alike(open_swarm):
    async with open_swarm() as sites:
        await sites.found(MANY_ROUNDS, make_tallies())
        sites.learners |= make_tallies(["east", "spare"])
        await sites.until(lambda: len(sites.list_merges()) >= 2)
        await sites.start("east", ticket=sites.founder.ticket("east"))
        await sites.wait_for_merge_of(*SITES, "east")
        await sites.peers["north"].leave()
        await sites.wait_for_merge_of(FOUNDER, "south", "east")
        await sites.stop("south")
        await sites.start("spare", ticket=sites.founder.replace("south"))
        await sites.wait_for_merge_of(FOUNDER, "spare", "east")
        await sites.until(lambda: all(order.state == "done" for order in sites.founder.orders()))
        sites.founder.stop_swarm()
        results = await sites.wait_for_results(FOUNDER, "east", "spare")
    check_results(sites, results)
    contributions = results[FOUNDER].contributions
    assert results["east"].contributions == results["spare"].contributions == contributions
    rows = {sites.homes[each.address]: each for each in contributions}
    assert {home: (each.name, each.role) for home, each in rows.items()} == {
        FOUNDER: (FOUNDER, "trains"),
        "north": ("north", "left"),
        "south": ("south", "left"),
        "east": ("east", "trains"),
        "spare": ("south", "trains"),
    }
    all_rows = sum(ROWS.values()) - ROWS["spare"]  # The replacement has the same data.
    assert rows["south"].data_share + rows["spare"].data_share == pytest.approx(ROWS["south"] / all_rows)
    assert sum(each.data_share for each in contributions) == pytest.approx(1)
    for home in (FOUNDER, "north", "east"):
        assert rows[home].data_share == pytest.approx(ROWS[home] / all_rows), home
        assert rows[home].possible_merges == rows[home].merges, home


@real_peers
@watchdog
@pytest.mark.parametrize("best", [1, 50], ids=["another contract", "the same contract"])
def test_roles_stay_true_when_callbacks_with_unequal_epochs_get_more_rounds(tmp_path, best):
    address = f"127.0.0.1:{free_ports(1)[0]}"

    def train(name, rows, batches, **options):
        model = CountingLearner(1, best=best)
        model.evaluating = nullcontext
        options |= {"home": tmp_path / name, "weight": rows, "evaluate": model.evaluate, "timeout": WATCHDOG_SECONDS}
        with TrainingLoop(None, model, sync_interval=1, **options) as loop:
            for _ in range(batches):
                if loop.stopped:
                    break
                model.train(1)
                loop.on_batch_end()
        assert model.loaded == loop.result.rounds
        return loop.result

    def train_both(rounds):
        """The small site has batches for two rounds in each run, and the large one for four."""
        runs = []
        with ThreadPoolExecutor() as pool:

            def start_small_site(name, ticket):
                runs.append(pool.submit(train, name, 100, 2, ticket=ticket, listen="127.0.0.1:0"))

            create = {"invite": ["small"], "rounds": rounds, "on_ticket": start_small_site, "metric": "accuracy"}
            return train("founder", 900, 4, create=create, listen=address), runs[0].result()

    for rounds, role in ((4, "finished training before round 3"), (6, ""), (10, "finished training before round 9")):
        for result in train_both(rounds):
            assert result.rounds == rounds
            assert {each.name: each.describe_role() for each in result.contributions} == {"founder": "", "small": role}
            assert count_merges(result) == {"founder": rounds, "small": rounds}
            assert [each.data_share for each in result.contributions] == pytest.approx([0.9, 0.1])


@real_peers
@watchdog
def test_more_rounds_do_not_hide_how_little_the_largest_site_has_counted(tmp_path, capsys):
    homes = Homes(tmp_path)
    with homes:
        founder = homes.create(CountingLearner(1, limit=10), members=3, rounds=8)
        south = homes.join("south", CountingLearner(2, limit=10), founder.ticket("south"))
        large = homes.join("large", CountingLearner(27, limit=1), founder.ticket("large"))
        wait_until(lambda: homes.count("large"))
        large.close()
        finish(homes, {"south": south, "founder": founder})
    with homes:  # Now south is off, and must not vanish from the list.
        founder = homes.create(CountingLearner(1, limit=10), members=3, rounds=10)
        large = homes.join("large", CountingLearner(27, limit=10))
        results = finish(homes, {"large": large, "founder": founder})

    shares = {"large": (270 / 300 + 2 * 270 / 280) / 10, "south": (20 / 300 + 7 * 20 / 30) / 10}
    shares["founder"] = 1 - sum(shares.values())
    for name, result in results.items():
        capsys.readouterr()
        assert swarmp2p(tmp_path, "export", "--latest", "--json", "--home", name) == 0
        exported = json.loads(capsys.readouterr().out)
        assert (exported["cid"], exported["training_round"]) == (str(result.head), 10)
        for contributions in (result.to_dict()["contributions"], exported["contributions"]):
            rows = {each["name"]: each for each in contributions}
            assert {site: each["merges"] for site, each in rows.items()} == {"founder": 10, "large": 3, "south": 8}
            assert {site: each["merge_share"] for site, each in rows.items()} == pytest.approx(shares)
            assert (rows["large"]["possible_merges"], rows["large"]["is_mostly_missing"]) == (10, True)
            assert rows["large"]["data_share"] == pytest.approx(0.9)
    assert swarmp2p(tmp_path, "export", "--latest", "--home", "founder") == 0
    assert "large: in 3 of 10 merges, 28% of the weight for 90% of the data" in "".join(capsys.readouterr())
