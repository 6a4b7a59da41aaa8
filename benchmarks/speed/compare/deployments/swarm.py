"""A deployment of swarmp2p: `swarmp2p chain` as the coordinator, and `swarmp2p run` for each member."""

import sys

from benchmarks.speed.compare.deployments.deployment import ROOT, Deployment
from benchmarks.speed.many_rounds import TIMING
from benchmarks.support.peers import Setting
from swarmp2p.core.config import PeerSettings
from swarmp2p.testing.local_swarm import local_swarm

COMMAND = (sys.executable, "-m", "swarmp2p")
LEARNER = "benchmarks.speed.compare.deployments.apps.swarm_learner:Learner"
CHAIN_PORT = 8545
PEER_PORT = 4001


class Swarm(Deployment):
    name = "swarmp2p"
    codecs = ("float32", "int4")
    settings = (
        "`swarmp2p run` with the default local settings and timeouts, and every round waits for all members. Members use TLS."
        " The coordinator is the embedded blockchain, which receives signed transactions over HTTP, but no model data."
    )

    def configure(self) -> None:
        self.variables["PYTHONPATH"] = str(ROOT)

    def start_coordinator(self) -> None:
        options = ["--host", self.address, "--port", str(CHAIN_PORT), "--home", "chain"]
        self.spawn("chain", self.coordinator, *COMMAND, "chain", *options)
        self.wait_for_port(CHAIN_PORT)
        if not (self.directory / "swarm.toml").exists():
            self._found()

    def _found(self) -> None:
        workload = self.workload
        rule = Setting(wire="plain" if self.codec == "float32" else self.codec).rule
        with local_swarm(
            workload.initial_model(), [f"member{member}" for member in range(workload.members)], rounds=workload.rounds + 1,
            folder=self.directory, rpc=f"http://{self.address}:{CHAIN_PORT}", f=self.scenario.f, rule=rule,
            min_updates=workload.members, settings=PeerSettings(round_trip=self.scenario.round_trip),
            metric="accuracy", **TIMING,
        ) as self._swarm:  # fmt: skip
            pass

    def start_member(self, member: int) -> None:
        name = f"member{member}"
        listen = f"/ip4/{self.links.address(member)}/tcp/{PEER_PORT}"
        options = ["--home", str(self._swarm.home(name)), "--invitation", str(self._swarm.invitation(name))]
        self.spawn(name, member, *COMMAND, "run", self._swarm.manifest, LEARNER, *options, "--listen", listen)

    def submit(self) -> None:
        """Do nothing, because the members start training when all have joined."""

    def failure(self) -> None:
        """Return None, because a swarm has no state in which it has given up."""
