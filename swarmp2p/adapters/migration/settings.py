"""The swarm settings that a migrated app needs, and the checks that a swarm has them."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from importlib import metadata
from numbers import Real
from pathlib import Path
from typing import Any

from swarmp2p import ConfigError, SwarmInfo


@dataclass(frozen=True, slots=True)
class Aggregation:
    """The aggregation rule that computes the same model as a strategy of another framework.

    Attributes:
        source: The name of the strategy or recipe, for messages.
        rule: The name of the rule.
        parameters: The parameters of the rule.
    """

    source: str
    rule: str = "weighted_mean"
    parameters: Mapping[str, float] = field(default_factory=dict)

    @property
    def setting(self) -> str:
        """The value for `rule` in the `[merge]` section of a draft."""
        return ";".join([self.rule, *(f"{name}={value!r}" for name, value in self.parameters.items())])

    def require_swarm_matches(self, info: SwarmInfo) -> None:
        """Check that the swarm aggregates in this way, and that each of its rounds is one round of the app.

        Quantization and secure aggregation are allowed, because they only approximate the same formula.

        Raises:
            ConfigError: If a setting of the swarm would change the app's algorithm.
        """
        actual = {name: info.rule_parameters.get(name) for name in self.parameters}
        if info.rule != self.rule or actual != dict(self.parameters):
            used = ";".join([info.rule, *(f"{name}={value}" for name, value in actual.items() if value is not None)])
            raise ConfigError(
                f"The app aggregates with {self.source}, but the swarm's aggregation rule is {used}.",
                f'Set merge.rule = "{self.setting}" in draft.toml, or change the app to match the rule.',
            )
        if info.rule_parameters["group"] != 1 and not info.rule_needs_only_mean:
            raise ConfigError(
                f"{self.source} compares single updates, but the swarm's aggregation rule compares masked groups.",
                f'Set merge.rule = "{self.setting}" in draft.toml.',
            )
        if info.apply != "replace":
            raise ConfigError(
                f"With {self.source}, each round starts from the aggregated model, but the swarm has apply = "
                f'"{info.apply}".',
                "Remove merge.apply from draft.toml.",
            )
        if info.sync_interval != 1:
            raise ConfigError(
                f"The app decides how long it trains in a round, so sync_interval must be 1, not {info.sync_interval}.",
                "Set rounds.sync_interval = 1 in draft.toml, and change the number of epochs in the app instead.",
            )


@dataclass(frozen=True, slots=True)
class AppDescription:
    """The settings that `swarmp2p new` reads from an app.

    Attributes:
        source: The name of the strategy or recipe.
        rule: The value for `rule` in the `[merge]` section of the draft.
        rounds: The number of rounds.
        metric: The metric that the app names as its main one, if it names any.
        maximize: Whether higher values of `metric` are better.
        script: The path of the client script, if the app has one.
        notes: Remarks for the user about what works differently in a swarm.
    """

    source: str
    rule: str
    rounds: int
    metric: str | None = None
    maximize: bool = True
    script: str | None = None
    notes: tuple[str, ...] = ()


def write_description(describe: Callable[[], AppDescription], file: Path) -> None:
    """Write the result of `describe` to a JSON file, or the problem and the hint if it refuses the app."""
    try:
        document = asdict(describe())
    except ConfigError as error:
        document = {"problem": error.args[0], "hint": error.hint}
    file.write_text(json.dumps(document), encoding="utf-8")


def require_tested_version(
    package: str, extra: str, lowest: tuple[int, int], highest: tuple[int, int], *, allow_newer: bool = False
) -> str | None:
    """Check that a framework is installed in a minor version from `lowest` to `highest`.

    The adapters rely on the frameworks' aggregation formulas and on some internal names, which any release can change.

    Returns:
        A warning if `allow_newer` has admitted a version above `highest`.

    Raises:
        ConfigError: If the package is missing or has another version.
    """
    hint = f"Repeat the command with which you installed swarmp2p, and add the extra {extra}, as in swarmp2p[chain,{extra}]."
    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        raise ConfigError(f"The package {package} is not installed.", hint) from None
    installed = tuple(map(int, re.findall(r"\d+", version)[:2]))
    supported = " to ".join(f"{major}.{minor}" for major, minor in sorted({lowest, highest}))
    if allow_newer and installed > highest:
        return f"swarmp2p is tested with {package} {supported}, but version {version} is installed."
    if not lowest <= installed <= highest:
        raise ConfigError(f"swarmp2p supports {package} {supported}, but version {version} is installed.", hint)
    return None


def select_metrics(reported: Mapping[str, Any], name: str) -> dict[str, float] | None:
    """Return the metrics of an app that are single numbers, or `None` if there are none.

    Raises:
        ConfigError: If there are such metrics, but the swarm's metric `name` is not among them.
    """
    values = {key: value.item() if getattr(value, "ndim", None) == 0 else value for key, value in reported.items()}
    metrics = {key: float(value) for key, value in values.items() if isinstance(value, Real)}
    if metrics and name not in metrics:
        raise ConfigError(
            f"The swarm's metric is {name!r}, but the app reports only {', '.join(map(repr, metrics))}.",
            "Set metric.name in draft.toml to one of these names, and check metric.direction.",
        )
    return metrics or None


def parse_aggregation_weight(value: Any, name: str) -> int:
    """Return the aggregation weight that an app reported under `name`.

    Raises:
        ConfigError: If it is not a positive integer, which is all that the swarm's contract can store.
    """
    if not isinstance(value, Real) or not float(value).is_integer() or float(value) < 1:
        raise ConfigError(
            f"The app reported {name} = {value!r}, but an aggregation weight must be a positive integer.",
            "Report the number of local samples or steps with each training result.",
        )
    return int(float(value))
