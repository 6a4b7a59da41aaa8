"""Fixtures that put whole peers on the virtual clock."""

import pytest

from swarmp2p.peer import main_loop
from tests.peer.virtual_clock import avoid_threads, use_virtual_time


@pytest.fixture
def virtual_time(autojump_clock, monkeypatch):
    use_virtual_time(autojump_clock, monkeypatch)
    return autojump_clock


@pytest.fixture
def few_threads(virtual_time, monkeypatch):
    avoid_threads(monkeypatch)


@pytest.fixture
def observe_often(virtual_time, monkeypatch):
    monkeypatch.setattr(main_loop, "OBSERVATION_INTERVAL", 2.0)
