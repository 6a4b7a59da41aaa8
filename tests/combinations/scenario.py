"""What the operators do in a case: some rounds, one event, and some more rounds. The reference goes through the same."""

import shutil
from random import Random

import trio

from swarmp2p import ConfigError
from tests.combinations.reference import Reference
from tests.combinations.task import BATCHES_PER_ROUND, FOUNDER, ROUNDS_AFTER_EVENT, ROUNDS_BEFORE_EVENT


class Scenario:
    """Each event is a method with the event's name."""

    def __init__(self, swarm):
        self.swarm = swarm
        self.case = swarm.case
        self.reference = Reference(swarm.case)
        self._rng = Random(swarm.case.seed)
        self._newcomers = set()

    async def play(self):
        swarm = self.swarm
        event = self.case.event
        names = [name for name in swarm.sites if (name, event) != ("guest", "late_join")]
        rounds = ROUNDS_BEFORE_EVENT
        if event not in ("more_rounds", "new_experiment"):
            rounds += ROUNDS_AFTER_EVENT + (event == "rollback")
        swarm.settings |= {"members": len(names), "rounds": None if self.case.is_endless else rounds}
        await swarm.start(FOUNDER)
        for name in names[1:]:
            await swarm.start(name, swarm.founder.ticket(name))
        await self._merge(ROUNDS_BEFORE_EVENT)
        await trio.sleep(self._rng.uniform(0, 2))
        await getattr(self, event)()
        await self._merge(ROUNDS_AFTER_EVENT)
        await self._finish()

    async def _merge(self, count):
        """Let the sites train. A newcomer may miss the round that was open when it came, but nobody else may."""
        swarm = self.swarm
        swarm.allowed_merges += count
        await swarm.until(lambda: swarm.count_merges() >= swarm.allowed_merges)
        for round_, names in swarm.list_merges()[-count:]:
            missing = {*filter(self.reference.can_train, swarm.peers)} - {*names} - self._newcomers
            assert not missing, f"Round {round_} has dropped the healthy sites {missing}"
            assert {*names} <= swarm.peers.keys(), f"Round {round_} has included a former member"
            for name in self._newcomers - {*names}:
                batches = swarm.learners[-1].steps // (2 if self.case.method == "ditto" else 1)
                if (unused := batches - (count - 1) * BATCHES_PER_ROUND) > 0:  # They remain in its optimizer's state.
                    self.reference.train(name, unused)
            self._newcomers = set()
            self.reference.merge(names)

    async def _finish(self):
        if self.case.is_endless:
            self.swarm.founder.stop_swarm()
        async with self.swarm.making_progress():
            for peer in self.swarm.peers.values():
                await peer.run()

    def _return_to_best(self):
        rounds = [0, *(round_ for round_, _ in self.swarm.list_merges())]
        self.reference.return_to(rounds.index(self.swarm.contract.best_round))

    async def _wait_for_orders(self):
        await self.swarm.until(lambda: all(order.state == "done" for order in self.swarm.founder.orders()))

    async def restart(self):
        name = self._rng.choice([*self.swarm.peers])
        await self.swarm.stop(name)
        await self.swarm.start(name)
        self.reference.restart(name)

    async def late_join(self):
        await self.swarm.start("guest", self.swarm.founder.ticket("guest"))
        self._newcomers = {"guest"}

    async def revocation(self):
        await self.swarm.stop("guest")
        self.swarm.founder.revoke("guest")
        await self._wait_for_orders()

    async def replacement(self):
        """A device is lost. Its operator fetches the backup of its privacy ledger only when told to."""
        swarm = self.swarm
        name = "frugal" if "frugal" in swarm.sites else "north"
        await swarm.stop(name)
        lost = swarm.devices[name]
        swarm.devices[name] = lost.with_name("spare")
        try:
            await swarm.start(name, swarm.founder.replace(name))
        except ConfigError as error:
            if "ledger" not in str(error):
                raise
            shutil.copytree(lost / "ledgers", swarm.devices[name] / "ledgers", dirs_exist_ok=True)
            await swarm.start(name)
        self.reference.restart(name, keeps_home=False)
        self._newcomers = {name}

    async def rollback(self):
        learner = self._rng.choice(self.swarm.learners)
        learner.has_bad_data = True
        await self._merge(1)
        learner.has_bad_data = False
        self._return_to_best()
        self.swarm.founder.roll_back()
        await self._wait_for_orders()

    async def more_rounds(self):
        """The founder either gives an order to running members, or all of them start again with a higher limit."""
        swarm = self.swarm
        await self._finish()
        if self.case.is_endless:  # It has stopped early.
            self._return_to_best()
            swarm.founder.continue_swarm()
        elif self._rng.random() < 0.5:
            swarm.founder.continue_swarm(ROUNDS_AFTER_EVENT)
        else:
            swarm.settings["rounds"] += ROUNDS_AFTER_EVENT
            for name in swarm.sites:
                await swarm.stop(name)
            for name in swarm.sites:
                await swarm.start(name)
                self.reference.restart(name)

    async def new_experiment(self):
        """Only the founder restarts. The others follow it with the learners that they have."""
        swarm = self.swarm
        await self._finish()
        await swarm.stop(FOUNDER)
        self.reference.restart(FOUNDER)
        kind = self._rng.choice(["latest", "best"])
        head = self.reference.head
        if kind == "best":
            self._return_to_best()
        if self.reference.head is not head:
            self.reference.forget_momentum()
        swarm.settings |= {"experiment": "next", "start_from": f"default:{kind}"}
        await swarm.start(FOUNDER)
