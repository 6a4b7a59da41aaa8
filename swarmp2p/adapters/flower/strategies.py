"""The mapping from Flower's strategies to aggregation rules that compute the same model.

Flower has each strategy twice: in `flwr.serverapp.strategy` for the Message API, and in `flwr.server.strategy` for
`NumPyClient`. Both versions have the same formulas.
"""

from typing import Any

from swarmp2p import ConfigError
from swarmp2p.adapters.migration.settings import Aggregation

SUPPORTED_STRATEGIES_HINT = "Use FedAvg, FedProx, FedAvgM, FedMedian, FedTrimmedAvg or Krum."
DIFFERENCES_FROM_SIMILAR_RULES = {
    "FedAdam": "Unlike the rule fedadam, it corrects the bias of its moments and starts the second moment at zero.",
    "FedYogi": "Unlike the rule fedyogi, it starts the second moment at zero.",
    "MultiKrum": "Unlike the rule multi_krum, it takes a weighted mean of a fixed number of updates.",
}
OVERRIDABLE_METHODS = frozenset(
    {"configure_train", "configure_fit", "configure_evaluate", "evaluate", "initialize_parameters", "summary"}
)
"""The methods that a subclass may override, because the adapter calls them as Flower does."""
SAMPLING_DEFAULTS = {
    "fraction_train": 1, "fraction_fit": 1, "fraction_evaluate": 1, "accept_failures": True,
}  # fmt: skip
MINIMUM_NODE_SETTINGS = (
    "min_train_nodes", "min_evaluate_nodes", "min_available_nodes",
    "min_fit_clients", "min_evaluate_clients", "min_available_clients",
)  # fmt: skip


def match_strategy(strategy: Any, *, ignore_sampling: bool) -> Aggregation:
    """Return the aggregation rule that computes the same model as a Flower strategy.

    Raises:
        ConfigError: If there is no such rule, or the strategy samples clients and `ignore_sampling` is false.
    """
    name = type(strategy).__name__
    builtin = next((cls for cls in type(strategy).__mro__ if cls.__module__.startswith("flwr.")), None)
    if builtin is None or builtin.__name__ == "Strategy":
        raise ConfigError(
            f"The strategy {name} has its own aggregation, which a swarm cannot run.", SUPPORTED_STRATEGIES_HINT
        )
    aggregation = _match_builtin(builtin.__name__, strategy)
    for method in dir(builtin):
        if method.startswith("__") or method in OVERRIDABLE_METHODS or not callable(getattr(builtin, method)):
            continue
        if method in vars(strategy) or getattr(type(strategy), method) != getattr(builtin, method):
            raise ConfigError(
                f"The strategy {name} overrides {builtin.__name__}.{method}, which a swarm cannot honor, because the "
                f"members aggregate without a server.",
                "Remove that method. To save or log each round's model, use the strategy's evaluate_fn.",
            )
    _check_sampling(name, strategy, ignore_sampling)
    return aggregation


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
    raise ConfigError(
        f"No aggregation rule computes the same model as Flower's {name}. "
        f"{DIFFERENCES_FROM_SIMILAR_RULES.get(name, '')}".rstrip(),
        SUPPORTED_STRATEGIES_HINT,
    )


def _require(is_supported: bool, setting: str, allowed: str) -> None:
    if not is_supported:
        raise ConfigError(
            f"No aggregation rule computes the same model as {setting}.", f"Use a value that is {allowed}."
        )


def _check_sampling(name: str, strategy: Any, ignore_sampling: bool) -> None:
    settings = vars(strategy)
    if settings.get("fraction_train") == 0:
        raise ConfigError(f"{name}(fraction_train=0) never trains.", "Set fraction_train to 1.")
    changed = [key for key, default in SAMPLING_DEFAULTS.items() if settings.get(key, default) != default]
    changed += [key for key in MINIMUM_NODE_SETTINGS if settings.get(key, 0) > 2]
    if settings["fraction_evaluate"] == 0:  # This switches the clients' evaluation off, also in a swarm.
        changed.remove("fraction_evaluate")
    if changed and not ignore_sampling:
        raise ConfigError(
            f"The strategy {name} selects clients with {', '.join(f'{key}={settings[key]}' for key in changed)}, but "
            f"in a swarm, all members that are online take part in each round.",
            "To accept that, pass --ignore-sampling to `swarmp2p new`, or ignore_sampling=True in program/train.py.",
        )


def count_nodes_needed(strategy: Any) -> int:
    """Return the number of nodes that a strategy must see, so that it does not wait for more."""
    return max(2, *(int(getattr(strategy, key, 0)) for key in MINIMUM_NODE_SETTINGS))
