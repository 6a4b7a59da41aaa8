"""Seeded histories of a fleet: tickets, revocations, replacements, expiry, reboots, partitions and restored backups."""

import random
from collections import defaultdict

import pytest
import trio

from swarmp2p import ConfigError
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.types import Phase
from swarmp2p.peer.files import roster_file
from tests.long_runs import long_cases
from tests.peer.hosting.virtual_fleet import FOUNDER, open_fleet

pytestmark = pytest.mark.integration
STEPS = 28
MAX_DEVICES = 4


class ServedAfterRevocation(Exception):
    """A member is connected to a key that it has listed as revoked, or has admitted a holder of its ticket."""


class History:
    """The steps, and a record of what each member has shown its user. It shares no code with the roster."""

    def __init__(self, fleet, seed):
        self.fleet = fleet
        self.rng = random.Random(seed)
        self.log = []
        self.homes = {"press": "press", "drill": "drill", "lathe": "lathe"}
        """The home of each name's present device."""
        self.tickets = {home: fleet.founder.ticket(name) for name, home in self.homes.items()}
        self.unused = {}
        self.stolen = []
        self.known = defaultdict(set)
        """For each home, the keys that it has listed as revoked since it was last restored."""
        self.backups = 0
        self.count = 0

    def new_name(self, prefix):
        self.count += 1
        return f"{prefix}-{self.count}"

    async def with_founder(self):
        return self.fleet.peers.get(FOUNDER) or await self.fleet.start()

    async def issue(self):
        if len(self.homes) + len(self.unused) < MAX_DEVICES:
            days = self.rng.choice([None, 90 / SECONDS_PER_DAY])
            name = self.new_name("device")
            self.unused[name] = (await self.with_founder()).ticket(name, days=days)

    async def join(self):
        if self.unused and FOUNDER in self.fleet.peers and FOUNDER not in self.fleet.cut_off:
            name, ticket = self.unused.popitem()
            home = self.new_name("home")
            if await self.fleet.start(home, ticket):
                self.homes[name] = home
                self.tickets[home] = ticket

    async def revoke(self, replaces=False):
        if self.homes:
            name = self.rng.choice(sorted(self.homes))
            founder = await self.with_founder()
            try:
                result = founder.replace(name) if replaces else founder.revoke(name)
            except ConfigError:  # The founder is from a backup, and has not heard of this device yet.
                assert self.backups
                return
            self.stolen.append(self.homes.pop(name))
            await self.fleet.steal(self.stolen[-1])
            if replaces:
                self.unused[name] = result

    async def replace(self):
        await self.revoke(replaces=True)

    async def reuse_ticket(self):
        fleet = self.fleet
        known = [home for home in self.stolen if fleet.address(home) in self.known[FOUNDER]]
        is_possible = known and FOUNDER in fleet.peers and FOUNDER not in fleet.cut_off
        if is_possible and await fleet.start(self.new_name("thief"), self.tickets[self.rng.choice(known)]):
            raise ServedAfterRevocation(self.log)

    async def extend(self):
        (await self.with_founder()).extend_memberships(120 / SECONDS_PER_DAY)

    async def switch_off(self):
        await self.fleet.stop(self.rng.choice([FOUNDER, *self.homes.values()]))

    async def reboot(self):
        await self.fleet.restart(self.rng.choice([FOUNDER, *self.homes.values()]))

    async def power_cut(self):
        homes = [FOUNDER, *self.homes.values()]
        for home in homes:
            await self.fleet.stop(home)
        for home in self.rng.sample(homes, len(homes) - 1):
            await self.fleet.start(home)

    async def partition(self):
        self.fleet.partition({home for home in (FOUNDER, *self.homes.values()) if self.rng.random() < 0.3})

    async def back_up(self):
        self.backups += 1
        self.fleet.back_up(self.backups)

    async def restore(self):
        if self.backups:
            await self.fleet.restore(self.rng.randint(1, self.backups))
            self.known[FOUNDER].clear()
            await self.fleet.start()

    async def recover(self):
        """Bring enough members up, as an operator would, and check that they train."""
        fleet = self.fleet
        fleet.partition(set())
        founder = await self.with_founder()
        for _ in range(2):  # A restored founder can extend only the memberships that it has heard of.
            founder.extend_memberships(1)
            for home in self.homes.values():
                if home not in fleet.peers:
                    await fleet.restart(home)
            await trio.sleep(5)
        for _ in range(2 - len(fleet.peers.keys() & self.homes.values())):
            name = self.new_name("spare")
            self.unused[name] = founder.ticket(name)
            await self.join()
        await fleet.merge()
        assert fleet.view.phase is not Phase.STOPPED

    def check(self):
        fleet = self.fleet
        for home, keys in self.known.items():
            if keys.intersection(fleet.swarm.network.neighbours(fleet.address(home))) and home in fleet.peers:
                raise ServedAfterRevocation(home, self.log)

    async def keep_checking(self):
        while True:
            self.check()
            await self.fleet.swarm.network.changed.wait()

    async def run(self):
        steps = [self.issue, self.join, self.join, self.revoke, self.replace, self.reuse_ticket, self.extend]
        steps += [
            self.switch_off,
            self.reboot,
            self.power_cut,
            self.partition,
            self.back_up,
            self.restore,
            self.recover,
        ]
        order = [*steps, *self.rng.choices(steps, k=STEPS - len(steps))]
        self.rng.shuffle(order)
        for step in (*order, self.recover):
            self.log.append(step.__name__)
            await step()
            await trio.sleep(self.rng.choice([2, 5, 30]))
            listed = {home: peer.members() for home, peer in self.fleet.peers.items()}
            await trio.sleep(2)
            for home, members in listed.items():
                revoked = (member.address for member in members if member.state == "revoked" and member.address)
                self.known[home] |= {bytes.fromhex(address[2:]) for address in revoked}
            self.check()
        assert any(self.known.values())


async def play(folder, seed, *, blocks_votes):
    async with open_fleet(folder, "press", "drill", "lathe") as fleet, trio.open_nursery() as nursery:
        fleet.blocks_votes = blocks_votes
        history = History(fleet, seed)
        nursery.start_soon(history.keep_checking)
        await history.run()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", [0, 1, *long_cases(range(2, 12))])
async def test_no_member_serves_a_revoked_key_again_and_training_resumes(tmp_path, virtual_time, seed):
    """With an odd seed, no expulsion reaches the chain, so only the roster keeps a key out."""
    await play(tmp_path, seed, blocks_votes=bool(seed % 2))


async def test_the_check_fails_if_devices_do_not_store_the_roster(tmp_path, virtual_time, monkeypatch):
    store = roster_file.update_command_state
    monkeypatch.setattr(
        roster_file, "update_command_state", lambda path, change: path.parent.name == FOUNDER and store(path, change)
    )
    with pytest.RaisesGroup(ServedAfterRevocation, flatten_subgroups=True, allow_unwrapped=True):
        await play(tmp_path, 1, blocks_votes=True)
