"""Fixtures for all of the tests."""

import gc
import logging
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from swarmp2p.cli.gc_tuning import reduce_gc_frequency
from swarmp2p.common import retries
from tests.limits.cap import capped  # noqa: F401 (a fixture)


def pytest_configure() -> None:
    reduce_gc_frequency()


def pytest_collection_finish() -> None:
    """Exempt the imported modules and the collected tests, which live until the end, from garbage collection."""
    gc.collect(1)
    gc.freeze()


def pytest_unconfigure() -> None:
    """Let the interpreter free everything at exit. Otherwise, extension modules report leaks."""
    gc.unfreeze()


@pytest.fixture(autouse=True)
def collect_garbage_after_test() -> Iterator[None]:
    """Collect new garbage after each test, and rarely during it.

    The warning about an unclosed resource then usually appears in the test that leaked it. Commands that run in this
    process change the collection frequency, so it is set again for each test.
    """
    reduce_gc_frequency()
    yield
    gc.collect(1)


@pytest.fixture(autouse=True)
def restore_log_formatters() -> Iterator[None]:
    """Undo `--log json` of a command that ran in this process, which would change `caplog.text` in all later tests."""
    formatters = {handler: handler.formatter for handler in logging.root.handlers}
    yield
    for handler, formatter in formatters.items():
        handler.setFormatter(formatter)


@pytest.fixture(scope="session")
def chain_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """An embedded chain that is shared by all tests that only found a swarm on it, because starting one takes a second."""
    from swarmp2p.control.devchain.embedded.process import chain_process  # Most tests do not need this slow import.

    with chain_process(tmp_path_factory.mktemp("chain")) as url:
        yield url


@pytest.fixture
def no_jitter(monkeypatch):
    """Make every retry wait for its longest delay."""
    monkeypatch.setattr(retries, "_rng", SimpleNamespace(uniform=max))
