"""Ctrl-C ends a command's event loop cleanly, wherever it arrives."""

import signal
import time
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from swarmp2p.cli.run import run_peer_for_home
from swarmp2p.common import interrupts
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.tracebacks import unwrapped


@pytest.fixture(autouse=True)
def default_sigint_handler():
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler


def press_ctrl_c():
    signal.raise_signal(signal.SIGINT)


def test_an_interrupt_between_entering_a_service_and_registering_its_exit_stops_the_service():
    stopped = []

    async def serve():
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.01)
            stopped.append(True)

    @asynccontextmanager
    async def open_service():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            yield

    async def run_peer(options):
        async with AsyncExitStack() as stack:
            service = open_service()
            await service.__aenter__()  # `enter_async_context` consists of this step and `push_async_exit`.
            press_ctrl_c()
            stack.push_async_exit(service)
            await trio.sleep_forever()

    with pytest.raises(KeyboardInterrupt), unwrapped():
        run_peer_for_home(SimpleNamespace(holds_consortium_seat=False), run_peer, {}, print)
    assert stopped


def test_an_interrupt_below_a_system_task_reaches_the_main_task():
    async def accept():
        press_ctrl_c()

    async def listen():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)

    async def main():
        trio.lowlevel.spawn_system_task(listen)
        await trio.sleep_forever()

    with pytest.raises(KeyboardInterrupt):
        run_with_safe_interrupts(main)


@pytest.mark.parametrize(("timeout", "is_interrupted_in_place"), [(0.05, True), (60, False)])
def test_a_repeated_interrupt_ends_blocking_code_only_after_the_timeout(monkeypatch, timeout, is_interrupted_in_place):
    monkeypatch.setattr(interrupts, "BLOCKED_LOOP_TIMEOUT", timeout)
    survived = []

    async def block():
        for number in (1, 2):
            press_ctrl_c()
            survived.append(number)
            time.sleep(0.1)  # noqa: ASYNC251

    with pytest.raises(KeyboardInterrupt):
        run_with_safe_interrupts(block)
    assert survived == ([1] if is_interrupted_in_place else [1, 2])


def test_an_ignored_interrupt_stays_ignored():
    async def main(value):
        press_ctrl_c()
        await trio.lowlevel.checkpoint()
        return value

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        assert run_with_safe_interrupts(main, 7) == 7
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
