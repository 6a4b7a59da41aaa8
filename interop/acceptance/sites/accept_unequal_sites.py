"""A slow site changes how long a swarm with default settings takes, but not its model."""

import json
import time
from contextlib import ExitStack
from functools import partial

import pytest
import trio
from safetensors.torch import load_file

from examples.fashion.__main__ import load
from interop.acceptance.sites.fashion_site import accuracy, make_model
from interop.support.cli_runner import Site, run_in_process, use_code
from swarmp2p.common.ports import free_ports
from swarmp2p.control.devchain.anvil import run_anvil
from tools.revisions import ROOT

pytestmark = pytest.mark.real_start

FASHION_SITE = ROOT / "interop/acceptance/sites/fashion_site.py"
SLOW_SITE = ROOT / "interop/support/slow_site.py"


def train(folder, script, delays, **terms):
    """Run a process for each of `delays`, and return the model that all of them export."""
    folder.mkdir(exist_ok=True)
    terms |= {"members": len(delays), "listen": f"127.0.0.1:{free_ports(1)[0]}"}
    started_at = time.monotonic()
    with ExitStack() as stack:
        commands = []
        for number, delay in enumerate(delays):
            site = Site(stack, folder)
            use_code(site, ROOT)
            argument = commands[0].until(rf"ticket {number} (\S+)\n")[1] if number else json.dumps(terms)
            commands.append(site.start("python", script, number, delay, argument))
        for command in commands:
            assert command.process.wait(3000) == 0, command.said
    print(f"With delays of {delays} s, training took {time.monotonic() - started_at:.0f} s.")
    for number in range(len(delays)):
        run_in_process(folder, "export", "--home", f"site{number}", "--out", f"{number}.safetensors")
    first, *others = (load_file(folder / f"{number}.safetensors") for number in range(len(delays)))
    assert all(other[name].equal(first[name]) for other in others for name in first)
    return first


def test_a_large_site_that_takes_two_minutes_longer_gives_the_same_cnn(tmp_path):
    prompt, delayed = (train(tmp_path / str(delay), FASHION_SITE, [0, 0, delay], rounds=5) for delay in (0, 120))
    model = make_model()
    accuracies = []
    for weights in (prompt, delayed):
        model.load_state_dict(weights)
        accuracies.append(accuracy(model, *load("t10k")))
    difference = max(float((prompt[name] - delayed[name]).abs().max()) for name in prompt)
    print(f"The test accuracies are {accuracies}, and the weights differ by at most {difference:.1g}.")
    assert difference < 1e-4  # The order in which members join decides how their sum is rounded.
    assert accuracies[1] == pytest.approx(accuracies[0], abs=0.001)
    assert accuracies[0] > 0.5


async def test_a_swarm_on_an_outside_chain_waits(tmp_path, nursery):
    chain = await nursery.start(partial(run_anvil, free_gas=True))
    weights = await trio.to_thread.run_sync(partial(train, tmp_path, SLOW_SITE, [0, 0, 70], rounds=2, rpc=chain.url))
    assert weights["model"].tolist() == pytest.approx([2 / 3] * 3 + [0])
