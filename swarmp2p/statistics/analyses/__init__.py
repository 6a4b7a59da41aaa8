"""Built-in federated statistics that equal those of the pooled data (see docs/guides/results/statistics.md).

Each public name is imported on first use, because most modules need pandas and SciPy.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.learner import read_statistics
    from swarmp2p.statistics.analyses.results import StatisticsResults

__all__ = ["StatisticsResults", "read_statistics"]

_MODULE_BY_EXPORTED_NAME = {"StatisticsResults": "results", "read_statistics": "learner"}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULE_BY_EXPORTED_NAME[name]}"), name)
