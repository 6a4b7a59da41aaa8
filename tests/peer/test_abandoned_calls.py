"""A program can exit after it has closed a peer whose learner is still training."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

PROGRAM = """
import threading

import torch

from swarmp2p import BlockingSwarmPeer
from swarmp2p.testing.local_swarm import local_swarm

training = threading.Event()

class Learner:
    def train(self, interval):
        matrix = torch.ones(200, 200, requires_grad=True)
        try:
            training.set()
            while True:
                {step}
        finally:
            print("interrupted")

    def evaluate(self):
        return None

    def get_weights(self):
        return dict(w=torch.zeros(3))

    def set_weights(self, weights):
        pass

with local_swarm(Learner().get_weights(), ["alice"], rounds=3) as swarm:
    with BlockingSwarmPeer.open(swarm.manifest, learner=Learner(), weight=1, **swarm.options("alice")):
        training.wait()
print("closed")
"""


def run_program(step):
    program = PROGRAM.format(step=step)
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)


def test_exit_during_pytorch_training_does_not_abort():
    result = run_program("(matrix @ matrix).sum().backward()")
    assert (result.returncode, result.stdout.split()) == (0, ["closed", "interrupted"]), result.stderr
    assert "Traceback" not in result.stderr


def test_a_blocked_learner_does_not_prevent_exit():
    result = run_program("threading.Event().wait()")
    assert (result.returncode, result.stdout.split()) == (0, ["closed"]), result.stderr
