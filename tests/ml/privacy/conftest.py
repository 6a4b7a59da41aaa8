"""Faster privacy accounting for tests that do not depend on its precision."""

from collections.abc import Iterator

import pytest

from swarmp2p.ml.privacy import epsilon


def _clear_caches() -> None:
    epsilon.calibrate_noise.cache_clear()
    epsilon._composed_accountant.cache_clear()


@pytest.fixture
def coarse_accounting(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Discretize the privacy loss with a tenth of the points, which overestimates epsilon slightly."""
    monkeypatch.setattr(epsilon, "LOSS_DISCRETIZATION_INTERVAL", 10 * epsilon.LOSS_DISCRETIZATION_INTERVAL)
    _clear_caches()
    yield
    _clear_caches()
