"""Real gateways whose exchanges with devices a scenario can read, change and cut off."""

import threading
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

from interop.device_suite.task import INTERVAL, create_model
from interop.peer_suite.task import Share, TaskLearner
from swarmp2p import BlockingSwarmPeer, Gateway
from swarmp2p.device.protocol import ROUTE_PREFIX, Message
from swarmp2p.peer.devices.desk import DeviceDesk

START_TIMEOUT = 120
LOOPBACK = "127.0.0.1:0"


class LinkDown(Exception):
    """The error by which a scenario closes a connection instead of answering."""


@dataclass
class Exchange:
    """A request to the member with the address `member`. A status of 0 means that the link was down."""

    member: bytes
    caller: bytes
    route: str
    request: Message = field(default_factory=Message)
    status: int = 0
    answer: Message = field(default_factory=Message)


class Tap:
    """The connection between all members' servers for devices and the present scenario."""

    scenario = None

    @contextmanager
    def installed(self):
        serve = DeviceDesk.answer

        async def answer(desk, caller, target, body):
            scenario = self.scenario
            exchange = Exchange(desk._ctx.store.me, caller, target.decode(errors="replace").removeprefix(ROUTE_PREFIX))
            with suppress(ValueError):  # The member refuses it below.
                exchange.request = Message.decode(body)
            scenario.exchanges.append(exchange)
            scenario.before_answer(exchange)
            status, headers, content = await serve(desk, caller, target, body)
            exchange.status, exchange.answer = status, Message.decode(content)
            return status, headers, (scenario.change_answer(exchange) or exchange.answer).encode()

        with patch.object(DeviceDesk, "answer", answer):
            yield self


class HeldGateway(Gateway):
    """A gateway that starts no round, so that its model changes only when a scenario says so."""

    def __init__(self):
        super().__init__(create_model(0))
        self.has_model = threading.Event()
        self._rollbacks = 0

    @property
    def weight(self):
        return 0

    @property
    def key(self):
        return self._swarm.key

    def set_weights(self, weights):
        super().set_weights(weights)
        self.has_model.set()

    def roll_back(self):
        """Change to an unrelated model, by the calls that a peer makes after a rollback."""
        self._rollbacks += 1
        self.reset_training_state()
        self.set_weights(create_model(self._rollbacks))


@dataclass
class Fleet:
    """A swarm's founder with its home, and its gateways, of which the founder is the first."""

    founder: BlockingSwarmPeer
    home: Path
    gateways: list[HeldGateway]


def _found(home, learner, members, **terms):
    terms |= {"rounds": None, "sync_interval": INTERVAL}
    return BlockingSwarmPeer.create(home=home, learner=learner, members=members, listen=LOOPBACK, **terms)


@contextmanager
def open_gateways(folder, count):
    gateways = [HeldGateway() for _ in range(count)]
    with ExitStack() as stack:
        founder = stack.enter_context(_found(folder / "founder", gateways[0], count))
        for index, gateway in enumerate(gateways[1:]):
            name = f"gateway-{index}"
            options = {"home": folder / name, "learner": gateway, "listen": LOOPBACK}
            stack.enter_context(BlockingSwarmPeer.join(founder.ticket(name), **options))
        assert all(gateway.has_model.wait(START_TIMEOUT) for gateway in gateways), "The gateways have not started."
        yield Fleet(founder, folder / "founder", gateways)


@contextmanager
def open_swarm_without_gateways(folder):
    """Yield a swarm that has merged one model, and waits for a day before the next."""
    with _found(folder / "founder", TaskLearner(Share(1, 10)), 1, every=86_400) as founder:
        next(founder.models("latest"))
        yield Fleet(founder, folder / "founder", [])
