"""Three members behind separate NATs meet at a standalone relay, and then exchange their models directly."""

import os
import re
from contextlib import ExitStack

import pytest

from interop.support.nat import Internet, bytes_sent, release

WEIGHTS = 250_000
MODEL_BYTES = 4 * WEIGHTS
APP = f"""
import os, sys, time
import numpy as np
from swarmp2p import BlockingSwarmPeer

class Learner:
    weight = 1
    rounds = 0
    weights = dict(w=np.zeros({WEIGHTS}, np.float32))

    def train(self, interval):
        while self.rounds == 2 and os.path.exists("hold"):
            time.sleep(0.05)
        self.rounds += 1
        self.weights = dict(w=np.random.default_rng().standard_normal({WEIGHTS}, np.float32))  # Noise does not compress.

    def evaluate(self):
        return float(self.rounds)

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = dict(weights)

role, secret = sys.argv[1:]
if role == "create":
    peer = BlockingSwarmPeer.create(home="state", learner=Learner(), members=3, rounds=6, metric="accuracy", relay=secret)
else:
    peer = BlockingSwarmPeer.join(secret, home="state", learner=Learner())
with peer:
    if role == "create":
        print("tickets", peer.ticket("south"), peer.ticket("east"), flush=True)
    for merged in peer.models():
        while merged.round == 2 and peer.status().relayed_members:  # The next round waits for the direct connections.
            time.sleep(0.05)
        print("round", merged.round, "relayed", len(peer.status().relayed_members), flush=True)
print("model", peer.head)
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes networks")
def test_members_that_meet_at_a_relay_send_their_models_directly(tmp_path):
    with ExitStack() as stack:
        internet = Internet(stack, tmp_path)
        relay, string = internet.start_relay()
        sites = [internet.add_host_behind_nat(name) for name in ("north", "south", "east")]
        for site in sites:
            (site.folder / "hold").touch()
            (site.folder / "app.py").write_text(APP)
        apps = [sites[0].start("python", "app.py", "create", string)]
        tickets = apps[0].until(r"tickets (\S+) (\S+)\n").groups()
        apps += [site.start("python", "app.py", "join", item) for site, item in zip(sites[1:], tickets, strict=True)]
        for app in apps:
            app.until("round 2 ")
        relayed_before = bytes_sent(relay)
        release(*sites)
        outputs = [app.ends() for app in apps]
        assert len({re.search(r"model (\S+)\n", output)[1] for output in outputs}) == 1
        for output in outputs:
            relayed = re.findall(r"round [45] relayed (\d)", output)  # A slow reader of `models` skips rounds.
            assert "0" in relayed or not relayed, output
        assert min(map(bytes_sent, sites)) > 4 * MODEL_BYTES
        assert bytes_sent(relay) - relayed_before < MODEL_BYTES / 4
