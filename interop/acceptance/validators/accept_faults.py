"""Whatever fails, no receipt changes, no validator signs twice, and the chain continues when it can."""

import random
import shutil
import subprocess
from contextlib import suppress
from statistics import median

import pytest
import trio

from interop.acceptance.validators.faulty_network import build_program_with_faults, run_faulty_network
from swarmp2p.common.restore_detection import mark_as_original
from swarmp2p.control.validator import process

pytestmark = pytest.mark.needs("validator")

SEED, KILLS = 70, 100


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_program_with_faults(tmp_path_factory.mktemp("program"))


async def test_chain_survives_random_kills_of_one_or_all(tmp_path, program):
    rng, recoveries = random.Random(SEED), []
    async with run_faulty_network(tmp_path, program) as network:
        for _ in range(KILLS):
            victims = network.all if rng.random() < 0.5 else [rng.choice(network.all)]
            await trio.sleep(rng.uniform(0, 1))
            await network.kill(*victims)
            await trio.sleep(12 if rng.random() < 0.05 else 0)  # The open proposal becomes too old.
            started_at = trio.current_time()
            for site in victims:
                site.start()
            if rng.random() < 0.25:  # The next kill hits a node that is starting.
                await network.wait(lambda: all(site.node.process for site in network.all))
                continue
            await network.wait_for_receipts(victims, count=1)
            recoveries.append(trio.current_time() - started_at)
    print(f"A restarted node had a new receipt after {median(recoveries):.1f} s (at most {max(recoveries):.1f} s).")


async def test_even_partition_stops_the_chain_until_it_heals(tmp_path, program):
    async with run_faulty_network(tmp_path, program) as network:
        for site in network.all[2:]:
            site.side = 1
        await network.wait(lambda: all("waiting for validators" in site.problems for site in network.all))
        assert "site-3 and site-4" in network.all[0].problems
        height = max(site.node.status.height for site in network.all)
        await trio.sleep(15)
        assert max(site.node.status.height for site in network.all) == height
        for site in network.all:
            site.side = 0


@pytest.fixture
def small_disk(tmp_path):
    (folder := tmp_path / "site-2").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=150m,mode=700", "tmpfs", folder], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


async def test_full_disk_is_named_and_stops_only_its_node(tmp_path, program, small_disk, monkeypatch):
    async with run_faulty_network(tmp_path, program) as network:
        full, others = network.all[1], [network.all[0], *network.all[2:]]
        with monkeypatch.context() as patch:
            patch.setattr(process, "MIN_FREE_BYTES", 0)  # The program itself must run into the error.
            with suppress(OSError), (small_disk / "filler").open("wb", buffering=0) as filler:
                while True:
                    filler.write(bytes(1 << 20))
            await network.wait(lambda: "has exited" in full.problems)
        await network.wait(lambda: "is full" in full.problems)
        await network.wait_for_receipts(others, 4)
        (small_disk / "filler").unlink()
        await network.wait_for_receipts()
        await expect_votes_of(network, full)


async def expect_votes_of(network, site):
    """Check that a site validates, by stopping another one."""
    other = next(item for item in reversed(network.all) if item is not site)
    await network.kill(other)
    await network.wait_for_receipts([site], 3)
    other.start()


@pytest.mark.parametrize(("offset", "direction"), [("600", "ahead of"), ("-600", "behind")])
async def test_wrong_clock_is_named_and_does_not_stop_the_chain(tmp_path, program, offset, direction):
    async with run_faulty_network(tmp_path, program) as network:
        wrong, witness = network.all[:2]
        await network.kill(wrong)
        wrong.start(CLOCK_OFFSET=offset)
        await network.wait(lambda: f"This machine's clock is about 10 minutes {direction}" in wrong.problems)
        await network.wait(lambda: f"The clock of site-1 is about 10 minutes {direction}" in witness.problems)
        await network.wait_for_receipts(count=10)
        await network.kill(wrong)
        wrong.start()
        await expect_votes_of(network, wrong)


async def test_proposer_of_invalid_blocks_cannot_stop_the_other_three(tmp_path, program):
    async with run_faulty_network(tmp_path, program) as network:
        cheater, *honest = network.all
        await network.kill(cheater)
        cheater.start(CHEAT="1")
        await network.wait(lambda: all(site.log.count("Refused a proposed block") >= 10 for site in honest))
        await network.wait_for_receipts(honest)


@pytest.mark.parametrize(("sites", "backup"), [(3, "snapshot"), (3, "keys"), (4, "snapshot"), (4, "keys")])
async def test_restored_validator_never_signs_twice_and_validates_again(tmp_path, program, sites, backup):
    async with run_faulty_network(tmp_path, program, sites) as network:
        site, directory = network.all[0], network.all[0].node.directory
        await network.kill(site)
        copy = shutil.copytree(directory, tmp_path / "backup", ignore=lambda *_: ["data"] * (backup == "keys"))
        site.start()
        await network.wait_for_receipts(count=4)
        await network.kill(site)
        if backup == "keys":  # The machine is lost in the middle of a block.
            site.start(STOP_AFTER_PREVOTE="1")
            await network.wait(lambda: "stopped after the prevote" in site.log)
            await network.kill(site)
        shutil.rmtree(directory)
        mark_as_original(copy.rename(directory))  # Nothing on this machine shows that it was restored.
        site.start()
        await network.wait(lambda: "restored from a backup" in site.problems)
        await network.wait(lambda: site.node.is_ready)
        await network.wait_for_receipts()
        await expect_votes_of(network, site)


@pytest.mark.parametrize("lost", ["data", "."])
async def test_node_without_its_database_or_key_validates_again(tmp_path, program, lost):
    async with run_faulty_network(tmp_path, program) as network:
        site, key = network.all[0], network.all[0].node.status.key
        await network.kill(site)
        shutil.rmtree(site.node.directory / lost)
        site.start()
        await network.wait_for_receipts(count=3)
        assert (site.node.status.key == key) == (lost == "data")
        await expect_votes_of(network, site)
