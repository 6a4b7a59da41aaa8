"""A founder and its members in one process, with the real network and the embedded chain."""

import logging
import re
from contextlib import ExitStack, suppress

import pytest

from interop.support.cli_runner import wait_until
from swarmp2p import BlockingSwarmPeer, SwarmError, load_weights
from swarmp2p.common.ports import free_ports
from swarmp2p.peer.hosting import following, founder_contact
from swarmp2p.peer.hosting.keywords import DraftWithDefaults

_FALSE_ALARM = re.compile(
    "out of date|--recover|already finished|blockchain node|Error while|founder continues|chosen again"
)


def list_false_alarms(caplog):
    """Return the warnings that no correct handover causes. Others may say truly that a busy machine is slow."""
    warnings = (each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING)
    return [*filter(_FALSE_ALARM.search, warnings)]


class Homes(ExitStack):
    """Each `with` block closes the peers that were started in it."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.address = f"127.0.0.1:{free_ports(1)[0]}"

    def __enter__(self):
        patch = self.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(founder_contact, "FIRST_INQUIRY_DELAY", 0.2)
        for module in (founder_contact, following):
            patch.setattr(module, "DOUBT_CHECK_INTERVAL", 0.2)
        return self

    def create(self, learner, **options):
        home = self.folder / "founder"
        options["draft"] = DraftWithDefaults.of(options.get("draft"), metric="accuracy")
        return self._start(BlockingSwarmPeer.create(home=home, listen=self.address, learner=learner, **options))

    def join(self, name, learner, ticket=None, **options):
        home = self.folder / name
        return self._start(BlockingSwarmPeer.join(ticket, home=home, listen="127.0.0.1:0", learner=learner, **options))

    def _start(self, peer):
        self.callback(peer.close)
        return peer.start()

    def count(self, name, which="latest", **options):
        """Return the rounds that a `CountingLearner`'s saved model has counted, or None if there is none."""
        with suppress(SwarmError):
            return round(load_weights(self.folder / name, which, **options)["rounds"][0])

    def wait_for(self, rounds, *names):
        wait_until(lambda: all(self.count(name) == rounds for name in names))
