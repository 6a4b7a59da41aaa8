import random

import pytest
import trio
import trio.testing

from tests.studies.dishonest_site import DishonestSite, settle
from tests.studies.site_folders import KEYS, make_sites


@pytest.fixture
def play(tmp_path, monkeypatch):
    """A function that runs one attack of the dishonest site against north and west."""

    async def main(attack, seed):
        sites = make_sites(tmp_path, [*KEYS])
        for site in sites.values():
            (site.path / "site.toml").write_text("first_swarm = false\nslots = 4\n")
        async with trio.open_nursery() as nursery:
            south = DishonestSite(sites, nursery, monkeypatch, random.Random(seed))
            for name in ("north", "west"):
                await south.consortium.start(name)
            await settle(1)
            await attack(south)
            await settle(1.5)
            south.check_storage()
            await south.check_other_studies_proceed()
            nursery.cancel_scope.cancel()
        return south

    def run(attack, seed=0):
        monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
        monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
        monkeypatch.setattr("trio._core._run._r", random.Random(seed))
        return trio.run(main, attack, seed, clock=trio.testing.MockClock(autojump_threshold=0))

    return run
