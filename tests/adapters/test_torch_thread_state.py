"""A learner's calls run in one thread, with the settings of the thread that opened the peer."""

import threading
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial

import numpy as np
import pytest
import torch
import trio

from swarmp2p import TorchLearner
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.runtime.peer_thread import PeerThread


def call_from_trio(learner, method):
    return trio.run(lambda: LearnerThread(learner).call(method))


def call_from_peer_thread(learner, method):
    """Make the call as the peer of a blocking or an asyncio program does."""

    @asynccontextmanager
    async def open_learner():
        yield LearnerThread(learner)

    thread = PeerThread(open_learner)
    thread.start()
    try:
        return thread.submit(partial(thread.opened.result().call, method))[0].result()
    finally:
        thread.request_close()
        thread.join()


pytestmark = pytest.mark.parametrize("call", [call_from_trio, call_from_peer_thread])


def test_each_step_under_the_callers_autocast_sees_the_current_weights(call):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    outputs = []

    def step(x):
        optimizer.zero_grad()
        output = model(x)
        outputs.append((output.item(), output.dtype))
        output.backward()
        optimizer.step()

    learner = TorchLearner(model, [torch.ones(1)], step, weight=1)
    with torch.autocast("cpu", torch.float16):
        call(learner, lambda own: own.train(2))
    call(learner, lambda own: own.train(1))
    assert outputs == [(0, torch.float16), (-1, torch.float16), (-2, torch.float32)]


def test_a_call_has_the_callers_device_in_a_mock_of_cuda(call, monkeypatch):
    selected = {}

    @contextmanager
    def device(index):
        selected[threading.get_ident()] = index
        yield
        del selected[threading.get_ident()]

    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: selected.get(threading.get_ident(), 0))
    monkeypatch.setattr(torch.cuda, "device", device)
    with device(1):
        assert call(None, lambda _: torch.cuda.current_device()) == 1
    assert not selected


def test_a_call_has_the_callers_default_device_and_compiler_settings(call):
    import torch._dynamo

    with torch.device("cpu:0"), torch._dynamo.config.patch(recompile_limit=64):
        seen = call(None, lambda _: (str(torch.get_default_device()), torch._dynamo.config.recompile_limit))
    assert seen == ("cpu:0", 64)


def test_a_call_has_the_callers_context_variables(call):
    variable = ContextVar("variable")
    variable.set("north")
    assert call(None, lambda _: variable.get()) == "north"


def test_the_peers_own_arithmetic_may_underflow_although_the_caller_forbids_that(call):
    with np.errstate(all="raise"):
        assert call(None, lambda _: np.float32(1e-30) * np.float32(1e-30)) == 0
