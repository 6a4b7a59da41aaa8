"""The status line at the bottom of a terminal, and its interaction with other output."""

import io
import logging
import os
import sys
import threading

import pytest

from swarmp2p.cli import run_output
from swarmp2p.cli.run_output import StatusLine
from tests.cli.screen import Screen


def attach_screen(monkeypatch: pytest.MonkeyPatch) -> Screen:
    """Redirect stdout and stderr to a new screen. This is not a fixture, because pytest would replace the streams."""
    screen = Screen()
    monkeypatch.setattr(sys, "stdout", screen)
    monkeypatch.setattr(sys, "stderr", screen)
    return screen


def wait_for_lines(screen: Screen, *lines: str) -> None:
    screen.wait_until(lambda shown: shown == [*lines])


def test_other_output_appears_above_the_status_line(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = attach_screen(monkeypatch)
    handler = logging.StreamHandler(screen)
    monkeypatch.setattr(logging.root, "handlers", [handler])
    with StatusLine(screen) as line:
        line.set_text("round 1")
        wait_for_lines(screen, " round 1")
        print("loss", 0.5)
        wait_for_lines(screen, "loss 0.5", " round 1")
        logging.getLogger("learner").warning("no data")
        wait_for_lines(screen, "loss 0.5", "no data", " round 1")
        line.set_text("round 2")
        wait_for_lines(screen, "loss 0.5", "no data", " round 2")
        print("last")
    assert screen.shown == ["loss 0.5", "no data", "last"], "nothing of it is left, and nothing else is lost"
    assert handler.stream is sys.stderr is screen


def test_partial_output_line_is_preserved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Progress bars print partial lines and overwrite them."""
    screen = attach_screen(monkeypatch)
    with StatusLine(screen) as line:
        line.set_text("round 1")
        print("10 %", end="", flush=True)
        wait_for_lines(screen, "10 %", " round 1")
        print("\r20 %", end="")
        wait_for_lines(screen, "20 %", " round 1")
        line.set_text("round 2")
        wait_for_lines(screen, "20 %", " round 2")
        print(", done")
        wait_for_lines(screen, "20 %, done", " round 2")
    assert screen.shown == ["20 %, done"]


def test_status_line_stays_at_the_bottom_when_the_screen_scrolls(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = attach_screen(monkeypatch)
    with StatusLine(screen) as line:
        line.set_text("round 1")
        for number in range(9):
            print(number)
        wait_for_lines(screen, "4", "5", "6", "7", "8", " round 1")
        print("half", end="")
        wait_for_lines(screen, "5", "6", "7", "8", "half", " round 1")
    assert screen.shown == ["5", "6", "7", "8", "half"]


def test_long_status_line_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = attach_screen(monkeypatch)
    with StatusLine(screen) as line:
        line.set_text("x" * 100)
        screen.wait_until(lambda shown: len(shown) == 1 and len(shown[0]) == 40)
        assert line.width == 79, "a terminal that does not say how wide it is"


def test_terminal_write_errors_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = attach_screen(monkeypatch)

    def gone(text: str) -> int:
        raise OSError(5, "Input/output error")

    with StatusLine(screen) as line:
        monkeypatch.setattr(screen, "write", gone)
        line.set_text("round 1")
        print("nobody reads this")


def test_blocked_terminal_does_not_block_the_learner(monkeypatch: pytest.MonkeyPatch) -> None:
    """A terminal blocks after Ctrl-S, or when its connection hangs."""
    screen, reads = attach_screen(monkeypatch), threading.Event()
    monkeypatch.setattr(run_output, "MAX_QUEUED_TERMINAL_WRITES", 3)
    monkeypatch.setattr(run_output, "OUTPUT_QUEUE_FULL_TIMEOUT", 0.0)
    monkeypatch.setattr(screen, "flush", reads.wait)
    with StatusLine(screen):
        learner = threading.Thread(target=lambda: [print(f"epoch {number}") for number in range(100)])
        learner.start()
        learner.join()
        reads.set()
        screen.wait_until(lambda shown: shown[-1:] == ["epoch 99"])


def test_redirected_stderr_is_not_intercepted(monkeypatch: pytest.MonkeyPatch) -> None:
    screen, file = attach_screen(monkeypatch), io.StringIO()
    monkeypatch.setattr(sys, "stderr", file)
    with StatusLine(screen) as line:
        assert sys.stderr is file
        print("10 %", end="", file=sys.stderr)
        line.set_text("round 1")
        wait_for_lines(screen, " round 1")


def test_background_process_does_not_overwrite_the_shell_prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = attach_screen(monkeypatch)
    monkeypatch.setattr(screen, "fileno", lambda: 1)
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp())
    with StatusLine(screen) as line:
        line.set_text("round 1")
        wait_for_lines(screen, " round 1")
        monkeypatch.setattr(os, "tcgetpgrp", lambda _: 0)
        screen.write("\r\x1b[J$ edit")
        line.set_text("round 2")
        print("!")
        wait_for_lines(screen, "$ edit!")
        monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp())
        line.set_text("round 3")
        wait_for_lines(screen, "$ edit!", " round 3")


def test_worker_processes_of_a_learner_can_print(monkeypatch: pytest.MonkeyPatch) -> None:
    """A forked process does not inherit the writer thread."""
    screen = attach_screen(monkeypatch)
    with StatusLine(screen):
        worker = os.fork()
        if not worker:
            print("hello")
            os._exit(0 if "hello" in screen.shown else 1)
        assert os.waitpid(worker, 0)[1] == 0
