"""Peer-to-peer swarm learning: train one model together, without an aggregation server and without data leaving its owner.

Use `SwarmPeer` under asyncio or trio, and `BlockingSwarmPeer` elsewhere. Their `create` starts a swarm, `ticket`
invites a member and `join` takes that ticket. `load_weights` reads a merged model without a network. A light device
runs no peer, and calls `check_in` at a member whose learner is a `Gateway`.

`SwarmCallback` integrates with PyTorch loops,
`SwarmTrainerCallback` with the Hugging Face Trainer, and `SwarmLightningCallback` with Lightning. `NestedPeer` is for a
member whose swarm is itself a member of another swarm. `AutoLearner` gives your own learner the training method `auto`.

`simulate` runs a whole swarm in one process. The training script in a project directory reads its data with `read_table`,
selects its samples in a simulation with `partition_indices`, and trains with `run_learner`. In a study, `run_config`
returns the parameters of the run. `load_model` applies the trained model to new rows, and `register_checkpoint`
preserves a script's optimizer across restarts. `swarm_info` returns the current round.

All errors derive from `SwarmError`. Each of these names is imported on first use.
"""

import importlib
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from swarmp2p.core.version import VERSION as _VERSION

_IS_SMALL_INSTALLATION = __path__[0].endswith("swarmp2p_device")
"""Whether this is the distribution swarmp2p-device, which has only the modules of a light device."""
_FULL_PACKAGE_ERROR = (
    "{} needs the full package swarmp2p, but only swarmp2p-device is installed, which has check_in() and the errors. "
    "See docs/install.md."
)

# A source checkout can be run with any Python version.
if sys.version_info < (3, 13) and not _IS_SMALL_INSTALLATION:
    raise ImportError(
        "swarmp2p requires Python 3.13 or later, but is running on Python "
        + sys.version.split()[0]
        + ", "
        + sys.executable
    )

if TYPE_CHECKING:
    from swarmp2p.adapters.extra_state import load_extra_state
    from swarmp2p.adapters.lightning import SwarmLightningCallback
    from swarmp2p.adapters.swarm_scaler import swarm_scaler
    from swarmp2p.adapters.torch import SwarmCallback, save_initial_model
    from swarmp2p.adapters.torch_learner import TorchLearner
    from swarmp2p.adapters.transformers import SwarmTrainerCallback
    from swarmp2p.apps.gateway.gateway import Gateway
    from swarmp2p.control.terms.pending_decisions import Decision
    from swarmp2p.core.config import PeerSettings
    from swarmp2p.core.errors import (
        ChainUnreachable,
        ConfigError,
        ContentUnavailable,
        HomeLocked,
        InvitationRefused,
        LearnerFailed,
        NotAMember,
        PeerUnreachable,
        PortInUse,
        QuotaExceeded,
        SchemaMismatch,
        SwarmError,
        SwarmWaiting,
        WrongChain,
    )
    from swarmp2p.device.checking_in import CheckIn, check_in
    from swarmp2p.fleet.founder_home import FounderHome
    from swarmp2p.ml.case_scores import SampleScores
    from swarmp2p.ml.cases import ClassificationResults
    from swarmp2p.ml.privacy.budget import PrivacyBudget
    from swarmp2p.peer import BlockingSwarmPeer, Contribution, Event, Learner, Result, Round, Status, SwarmPeer
    from swarmp2p.peer.auto_learner import AutoLearner
    from swarmp2p.peer.events import MergedModel
    from swarmp2p.peer.files.saved_models import load_merged_model, load_weights
    from swarmp2p.peer.hosting.keywords import Terms
    from swarmp2p.peer.hosting.membership_report import MemberInfo, Order, ReleaseInfo
    from swarmp2p.peer.nested import BlockingNestedPeer, NestedPeer, Outer
    from swarmp2p.project.trained_model import load_model
    from swarmp2p.sandbox.script_api import register_checkpoint, run_learner
    from swarmp2p.sandbox.script_data import partition_indices, read_table, run_config
    from swarmp2p.sandbox.script_info import SwarmInfo, swarm_info
    from swarmp2p.simulation import simulate
    from swarmp2p.statistics.analyses.program import run_statistics
    from swarmp2p.tables.patient_split import split_patients

__version__ = _VERSION

__all__ = [
    "AutoLearner",
    "BlockingNestedPeer",
    "BlockingSwarmPeer",
    "ChainUnreachable",
    "CheckIn",
    "ClassificationResults",
    "ConfigError",
    "ContentUnavailable",
    "Contribution",
    "Decision",
    "Event",
    "FounderHome",
    "Gateway",
    "HomeLocked",
    "InvitationRefused",
    "Learner",
    "LearnerFailed",
    "MemberInfo",
    "MergedModel",
    "NestedPeer",
    "NotAMember",
    "Order",
    "Outer",
    "PeerSettings",
    "PeerUnreachable",
    "PortInUse",
    "PrivacyBudget",
    "QuotaExceeded",
    "ReleaseInfo",
    "Result",
    "Round",
    "SampleScores",
    "SchemaMismatch",
    "Status",
    "SwarmCallback",
    "SwarmError",
    "SwarmInfo",
    "SwarmLightningCallback",
    "SwarmPeer",
    "SwarmTrainerCallback",
    "SwarmWaiting",
    "Terms",
    "TorchLearner",
    "WrongChain",
    "check_in",
    "load_extra_state",
    "load_merged_model",
    "load_model",
    "load_weights",
    "partition_indices",
    "read_table",
    "register_checkpoint",
    "run_config",
    "run_learner",
    "run_statistics",
    "save_initial_model",
    "simulate",
    "split_patients",
    "swarm_info",
    "swarm_scaler",
]

_MODULE_BY_EXPORTED_NAME = (
    {
        "AutoLearner": "swarmp2p.peer.auto_learner",
        "PrivacyBudget": "swarmp2p.ml.privacy.budget",
        "SampleScores": "swarmp2p.ml.case_scores",
        "ClassificationResults": "swarmp2p.ml.cases",
        "PeerSettings": "swarmp2p.core.config",
        "MergedModel": "swarmp2p.peer.events",
        "SwarmLightningCallback": "swarmp2p.adapters.lightning",
        "SwarmTrainerCallback": "swarmp2p.adapters.transformers",
        "Terms": "swarmp2p.peer.hosting.keywords",
        "TorchLearner": "swarmp2p.adapters.torch_learner",
        "register_checkpoint": "swarmp2p.sandbox.script_api",
        "load_extra_state": "swarmp2p.adapters.extra_state",
        "load_merged_model": "swarmp2p.peer.files.saved_models",
        "load_model": "swarmp2p.project.trained_model",
        "load_weights": "swarmp2p.peer.files.saved_models",
        "run_statistics": "swarmp2p.statistics.analyses.program",
        "simulate": "swarmp2p.simulation",
        "swarm_scaler": "swarmp2p.adapters.swarm_scaler",
        "run_learner": "swarmp2p.sandbox.script_api",
    }
    | dict.fromkeys(("BlockingNestedPeer", "NestedPeer", "Outer"), "swarmp2p.peer.nested")
    | {"split_patients": "swarmp2p.tables.patient_split"}
    | {"FounderHome": "swarmp2p.fleet.founder_home"}
    | {"Gateway": "swarmp2p.apps.gateway.gateway"}
    | dict.fromkeys(("CheckIn", "check_in"), "swarmp2p.device.checking_in")
    | {"Decision": "swarmp2p.control.terms.pending_decisions"}
    | dict.fromkeys(("MemberInfo", "Order", "ReleaseInfo"), "swarmp2p.peer.hosting.membership_report")
    | dict.fromkeys(("SwarmInfo", "swarm_info"), "swarmp2p.sandbox.script_info")
    | dict.fromkeys(("run_config", "partition_indices", "read_table"), "swarmp2p.sandbox.script_data")
    | dict.fromkeys(("SwarmCallback", "save_initial_model"), "swarmp2p.adapters.torch")
    | dict.fromkeys(
        ("BlockingSwarmPeer", "Contribution", "Event", "Learner", "Result", "Round", "Status", "SwarmPeer"),
        "swarmp2p.peer",
    )
)

_REQUIRED_EXTRA_BY_EXPORTED_NAME = {
    "SwarmLightningCallback": ("Lightning", "lightning"),
    "SwarmTrainerCallback": ("Hugging Face Transformers", "transformers"),
} | dict.fromkeys(("SwarmCallback", "TorchLearner", "save_initial_model"), ("PyTorch", "torch"))
"""The framework that each of these exports needs, and the name of both its package and the extra that installs it."""


def _needs_full_package(name: str) -> bool:
    module = _MODULE_BY_EXPORTED_NAME.get(name)
    return _IS_SMALL_INSTALLATION and module is not None and not module.startswith("swarmp2p.device.")


def __dir__() -> list[str]:
    # `help` and `inspect` read every listed name, so those that cannot be imported are left out.
    missing = {name for name, (_, package) in _REQUIRED_EXTRA_BY_EXPORTED_NAME.items() if not find_spec(package)}
    missing.update(filter(_needs_full_package, __all__))
    return [*({*__all__} - missing), *(name for name in globals() if name.startswith("__"))]


def _import_export(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module 'swarmp2p' has no attribute {name!r}")
    if _needs_full_package(name):
        raise ImportError(_FULL_PACKAGE_ERROR.format(f"swarmp2p.{name}"))
    try:
        return getattr(importlib.import_module(_MODULE_BY_EXPORTED_NAME.get(name, "swarmp2p.core.errors")), name)
    except ModuleNotFoundError as error:
        from swarmp2p.common.extras import install_command
        from swarmp2p.common.platform_support import WINDOWS_ERROR

        if sys.platform == "win32" and not _IS_SMALL_INSTALLATION:
            raise ImportError(WINDOWS_ERROR) from error
        if error.name not in ("torch", "lightning", "transformers"):
            raise
        needed, extra = _REQUIRED_EXTRA_BY_EXPORTED_NAME.get(name, ("PyTorch", "torch"))
        message = f"{name} requires {needed}. Install it with: {install_command(extra)}"
        raise ModuleNotFoundError(message, name=error.name) from None


if not TYPE_CHECKING:  # A type checker that saw this would accept any name.
    __getattr__ = _import_export
