"""The import paths that apps for Flower 1.13 and later use, and that Flower has since removed."""

import importlib
import sys
from contextlib import suppress
from types import ModuleType
from typing import Any

NEW_HOMES_BY_MODULE = {
    "flwr.client.client": ("flwr.compat.client.client",),
    "flwr.client.client_app": ("flwr.clientapp.client_app",),
    "flwr.client.mod": (),
    "flwr.client.numpy_client": ("flwr.compat.client.numpy_client",),
    "flwr.client.typing": ("flwr.clientapp.typing", "flwr.compat.client.typing"),
    "flwr.common": (),
    "flwr.common.constant": ("flwr.app.message_type",),
    "flwr.common.context": ("flwr.app",),
    "flwr.common.logger": ("flwr.supercore.logger",),
    "flwr.common.message": ("flwr.common",),
    "flwr.common.object_ref": ("flwr.supercore.object_ref",),
    "flwr.common.parameter": ("flwr.compat.common.parameter",),
    "flwr.common.record": ("flwr.common",),
    **{
        f"flwr.common.record.{name}": ("flwr.common",)
        for name in (
            "array", "arrayrecord", "configrecord", "configsrecord", "metricrecord", "metricsrecord",
            "parametersrecord", "recorddict", "recordset",
        )
    },
    "flwr.common.recorddict_compat": ("flwr.compat.common.recorddict_compat",),
    "flwr.common.recordset_compat": ("flwr.compat.common.recorddict_compat",),
    "flwr.common.typing": ("flwr.app.user_config", "flwr.common", "flwr.supercore.run", "typing"),
    "flwr.server.app": ("flwr.server",),
    "flwr.server.driver": ("flwr.server",),
    "flwr.server.grid": ("flwr.server",),
    "flwr.server.grid.grid": ("flwr.server",),
    "flwr.server.server_app": ("flwr.serverapp.server_app",),
    "flwr.server.serverapp_components": ("flwr.server",),
}  # fmt: skip
RENAMED_WORDS = {
    "ConfigsRecordValues": "ConfigRecordValues",
    "MetricsRecordValues": "MetricRecordValues",
    "parameters_size_mod": "arrays_size_mod",
    "parametersrecord": "arrayrecord",
    "recordset": "recorddict",
}


def restore_old_imports() -> None:
    """Make the old paths importable. Whatever the installed Flower defines itself takes precedence."""
    for path, homes in NEW_HOMES_BY_MODULE.items():
        try:
            module = importlib.import_module(path)
        except ModuleNotFoundError:
            module = sys.modules[path] = ModuleType(path)
            parent, _, name = path.rpartition(".")
            setattr(sys.modules[parent], name, module)
        _forward_missing_names(module, homes)


def _forward_missing_names(module: ModuleType, homes: tuple[str, ...]) -> None:
    find_lazy_name = vars(module).get("__getattr__")

    def find(name: str) -> Any:
        if find_lazy_name is not None:
            with suppress(AttributeError):
                return find_lazy_name(name)
        for old, new in RENAMED_WORDS.items():
            if old in name:
                return getattr(module, name.replace(old, new))
        for home in () if name.startswith("__") else homes:
            with suppress(AttributeError, ModuleNotFoundError):
                return getattr(importlib.import_module(home), name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find
