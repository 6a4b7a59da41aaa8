"""An error's hint has a standard name and an older one."""

import pickle

import pytest

from swarmp2p.core.errors import ConfigError, InvalidUpdate, TransactionFailed


@pytest.mark.parametrize("kind", [ConfigError, InvalidUpdate, TransactionFailed])
def test_the_hint_is_appended_and_pickled(kind):
    for error in (kind("It failed.", "Retry."), kind("It failed.", hint="Retry.")):
        assert (error.hint, str(error)) == ("Retry.", "It failed. Retry.")
        assert pickle.loads(pickle.dumps(error)).hint == "Retry."
