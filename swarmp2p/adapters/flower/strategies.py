"""The mapping from Flower's strategies to aggregation rules that compute the same model.

Flower has each strategy twice: in `flwr.serverapp.strategy` for the Message API, and in `flwr.server.strategy` for
`NumPyClient`. Both versions have the same formulas.
"""

import inspect
import re
from typing import Any

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.server_thread import Stage
from swarmp2p.adapters.migration.settings import Aggregation

SUPPORTED_STRATEGIES_HINT = "Use FedAvg, FedProx, FedAvgM, FedAdam, FedYogi, FedMedian, FedTrimmedAvg or Krum."
HINT_BY_STRATEGY_PREFIX = {
    "MultiKrum": "Use Krum, or FedTrimmedAvg. The rule multi_krum has another formula.",
    "FedAdagrad": "Use FedAdam or FedYogi.",
    "FedXgb": "A swarm averages arrays and cannot combine trees. Train a linear model or a neural network instead.",
    "DifferentialPrivacy": "Use the wrapped strategy itself, and add the noise in the client, as LocalDpMod does.",
}
AGGREGATION_METHODS = ("aggregate_train", "aggregate_fit")
AGGREGATION_HELPERS = ("_check_and_log_replies", "_compute_deltat_and_mt")
"""The methods that the built-in aggregation would call, so that an override of them would have no effect in a swarm."""
OPTIMIZER_STATE = ("m_t", "v_t", "momentum_vector")
SAMPLING_DEFAULTS = {
    "fraction_train": 1, "fraction_fit": 1, "fraction_evaluate": 1, "accept_failures": True,
}  # fmt: skip
MINIMUM_NODE_SETTINGS = (
    "min_train_nodes", "min_evaluate_nodes", "min_available_nodes",
    "min_fit_clients", "min_evaluate_clients", "min_available_clients",
)  # fmt: skip


def find_builtin_class(strategy: Any) -> Any:
    """Return the strategy of Flower from which `strategy` derives.

    Raises:
        ConfigError: If there is none.
    """
    builtin = next((cls for cls in type(strategy).__mro__ if cls.__module__.startswith("flwr.")), None)
    if builtin is None or builtin.__name__ == "Strategy":
        raise ConfigError(
            f"The strategy {type(strategy).__name__} has its own aggregation, which a swarm cannot run.",
            SUPPORTED_STRATEGIES_HINT,
        )
    return builtin


def _overriding_classes(strategy: Any, method: str) -> list[type]:
    inherited = find_builtin_class(strategy).__mro__
    return [cls for cls in type(strategy).__mro__ if method in vars(cls) and cls not in inherited]


def find_override(strategy: Any, method: str) -> str | None:
    """Return the name of the app's own version of a method, such as `Saving.aggregate_fit`, if it has one."""
    classes = [type(strategy)] if method in vars(strategy) else _overriding_classes(strategy, method)
    return f"{classes[0].__name__}.{method}" if classes else None


def calls_inherited_method(cls: type, method: str) -> bool:
    """Return whether a class's source mentions `method` of a base class. Without source, it is assumed to."""
    try:
        source = inspect.getsource(cls)
    except (OSError, TypeError):
        return True
    bases = "|".join([r"super\([^)]*\)", *(base.__name__ for base in cls.__mro__[1:])])
    return re.search(rf"({bases})\s*\.{method}\s*[(,]", source) is not None


def changed_aggregation_error(culprit: str, behavior: str, method: str) -> ConfigError:
    """Return the error for app code that would compute another model than the built-in aggregation."""
    return ConfigError(
        f"{culprit} {behavior}, which a swarm cannot honor, because the members aggregate without a server.",
        f"Pass all replies unchanged to super().{method}(), and return its model. Code that only logs, saves or "
        f"evaluates can stay. To resist outliers, use FedMedian, FedTrimmedAvg or Krum.",
    )


def match_strategy(strategy: Any) -> Aggregation:
    """Return the aggregation rule that computes the same model as a strategy's built-in aggregation.

    Raises:
        ConfigError: If there is no such rule, or the strategy evidently changes that aggregation.
    """
    name, builtin = type(strategy).__name__, find_builtin_class(strategy)
    aggregation = _match_builtin(builtin.__name__, strategy)
    if getattr(strategy, "fraction_train", 1) == 0:
        raise ConfigError(f"{name}(fraction_train=0) never trains.", "Set fraction_train to 1.")
    for attribute in OPTIMIZER_STATE if aggregation.parameters else ():
        if getattr(strategy, attribute, None):
            raise ConfigError(
                f"The strategy {name} sets {attribute}, but the swarm keeps the server optimizer's state itself.",
                "Remove that assignment.",
            )
    return aggregation


def require_builtin_aggregation(strategy: Any, method: str) -> None:
    """Refuse the overrides that can be recognized without training. `StrategyRounds` checks the others as they run."""
    order, builtin = type(strategy).__mro__, find_builtin_class(strategy)
    for cls in _overriding_classes(strategy, method):
        if order.index(cls) > order.index(builtin):
            raise ConfigError(
                f"The strategy {order[0].__name__} combines {builtin.__name__} with {cls.__name__}.{method}.",
                f"List {cls.__name__} first among its base classes, and derive from only one of Flower's strategies.",
            )
        if not calls_inherited_method(cls, method):
            raise changed_aggregation_error(f"{cls.__name__}.{method}", "replaces the built-in aggregation", method)
    for helper in AGGREGATION_HELPERS:
        if hasattr(builtin, helper) and (override := find_override(strategy, helper)):
            raise ConfigError(
                f"{override} replaces a part of the built-in aggregation, which a swarm cannot honor.",
                f"Remove that method. To log replies, override {method} instead.",
            )


def _match_builtin(name: str, strategy: Any) -> Aggregation:
    source = f"Flower's {name}"
    match name:
        case "FedAvg" | "FedProx":  # The client applies the proximal term.
            return Aggregation(source)
        case "FedAvgM":
            momentum, rate = float(strategy.server_momentum), float(strategy.server_learning_rate)
            _require(0 <= momentum < 1, f"{name}(server_momentum={momentum})", "at least 0 and less than 1")
            _require(0 < rate <= 10, f"{name}(server_learning_rate={rate})", "greater than 0 and at most 10")
            return Aggregation(source, "fedavgm", {"momentum": momentum, "rate": rate})
        case "FedAdam" | "FedYogi":
            beta1, beta2, rate, tau = (float(getattr(strategy, key)) for key in ("beta_1", "beta_2", "eta", "tau"))
            for key, beta in (("beta_1", beta1), ("beta_2", beta2)):
                _require(0 <= beta < 1, f"{name}({key}={beta})", "at least 0 and less than 1")
            _require(0 < rate <= 10, f"{name}(eta={rate})", "greater than 0 and at most 10")
            _require(1e-9 <= tau <= 1e6, f"{name}(tau={tau})", "from 1e-9 to 1e6")
            parameters = {"beta1": beta1, "beta2": beta2, "rate": rate, "tau": tau}
            return Aggregation(source, f"flower_{name.lower()}", parameters)
        case "FedMedian":
            return Aggregation(source, "coordinate_median")
        case "FedTrimmedAvg":
            _require(0 < strategy.beta < 0.5, f"{name}(beta={strategy.beta})", "greater than 0 and less than 0.5")
            return Aggregation(source, "trimmed_mean", {"beta": float(strategy.beta)})
        case "Krum" | "MultiKrum":
            settings = vars(strategy)
            if settings.get("num_nodes_to_select", settings.get("num_clients_to_keep")) in (0, 1):
                tolerated = settings.get("num_malicious_nodes", settings.get("num_malicious_clients"))
                return Aggregation(source, "krum", {"f": int(tolerated)})
            name = "MultiKrum"
    hints = (hint for prefix, hint in HINT_BY_STRATEGY_PREFIX.items() if name.startswith(prefix))
    raise ConfigError(
        f"No aggregation rule computes the same model as Flower's {name}.", next(hints, SUPPORTED_STRATEGIES_HINT)
    )


def _require(is_supported: bool, setting: str, allowed: str) -> None:
    if not is_supported:
        raise ConfigError(
            f"No aggregation rule computes the same model as {setting}.", f"Use a value that is {allowed}."
        )


def samples_clients(strategy: Any, stage: Stage) -> bool:
    """Return whether a strategy is set to select only a fraction of the clients for training or for evaluation."""
    if stage is Stage.EVALUATE:  # Zero switches the clients' evaluation off, also in a swarm.
        return strategy.fraction_evaluate not in (0, 1)
    return any(getattr(strategy, key, 1) != 1 for key in ("fraction_train", "fraction_fit"))


def describe_differences(strategy: Any) -> tuple[str, ...]:
    """Return notices on what a strategy that has not trained yet does differently in a swarm."""
    settings, notices = vars(strategy), list[str]()
    changed = [key for key, default in SAMPLING_DEFAULTS.items() if settings.get(key, default) != default]
    changed += [key for key in MINIMUM_NODE_SETTINGS if settings.get(key, 0) > 2]
    if settings["fraction_evaluate"] == 0:
        changed.remove("fraction_evaluate")
    if changed:
        notices.append(
            f"The strategy selects clients with {', '.join(f'{key}={settings[key]}' for key in changed)}, but in a "
            f"swarm, every member that is online takes part in each round. To require a number of members, set "
            f"rounds.min_updates in draft.toml."
        )
    for method in AGGREGATION_METHODS:
        if override := find_override(strategy, method):
            notices.append(
                f"{override} receives a copy of the local reply for each member, so what it computes from the "
                f"replies describes only this member, and a comparison of clients finds no difference."
            )
    return tuple(notices)
