"""Named training methods, such as FedProx, that determine how members train between merges
(docs/guides/training/non-iid-data.md).

Learners implement these methods. They do not affect the merge.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.rule import strip_rule_whitespace_and_semicolon

DEFAULT_PARAMETERS_BY_TRAINING_METHOD: Mapping[str, Mapping[str, float]] = {
    "fedavg": {},
    "auto": {},
    "fedprox": {"mu": 0.1},
    "scaffold": {},
    "ditto": {"lambda": 0.1},
    "fedbn": {},
}
"""The default parameters of each training method, by method name."""
PERSONALIZED_MODEL_METRIC_PREFIX = "personal "
"""The prefix of metrics that describe a member's personalized model rather than the merged model."""


@dataclass(frozen=True, slots=True)
class TrainingMethod:
    """A local training method, such as FedProx, with the values of all its parameters."""

    name: str = "fedavg"
    parameters: Mapping[str, float] = field(default_factory=dict)

    def __str__(self) -> str:
        return ";".join([self.name, *(f"{name}={value!r}" for name, value in self.parameters.items())])

    @property
    def is_plain(self) -> bool:
        """Whether the method is FedAvg, with which members train exactly as they would alone."""
        return self.name == "fedavg"

    @property
    def is_stateful(self) -> bool:
        """Whether each member has local state that must persist from round to round."""
        return self.name in ("scaffold", "ditto", "fedbn")

    @property
    def corrects_gradients(self) -> bool:
        """Whether the method adds a term to the gradients, for which each member needs an optimizer of its own."""
        return self.name in ("fedprox", "scaffold", "ditto")


def parse_training_method(text: object) -> TrainingMethod:
    """Parse a training method that is written like a merge rule, such as `"fedprox;mu=0.1"`.

    Raises:
        ConfigError: The method or a parameter is unknown, or a value is repeated or invalid.
    """
    if not isinstance(text, str):
        raise ConfigError(
            f"The training method must be a string, not {text!r:.60}.",
            'Write it in quotes, for example "fedprox;mu=0.1".',
        )
    name, *settings = strip_rule_whitespace_and_semicolon(text.lower()).split(";")
    if name not in DEFAULT_PARAMETERS_BY_TRAINING_METHOD:
        raise ConfigError(
            f"Unknown training method {name!r:.60}.",
            f"Available methods: {', '.join(DEFAULT_PARAMETERS_BY_TRAINING_METHOD)}.",
        )
    values: dict[str, float] = {}
    for setting in settings:
        key, _, value = setting.partition("=")
        if key not in DEFAULT_PARAMETERS_BY_TRAINING_METHOD[name]:
            hint = (
                f"Valid parameters: {', '.join(DEFAULT_PARAMETERS_BY_TRAINING_METHOD[name])}."
                if DEFAULT_PARAMETERS_BY_TRAINING_METHOD[name]
                else "Remove the parameter. This method takes none."
            )
            raise ConfigError(f"The training method {name} has no parameter {key!r:.60}.", hint)
        if key in values:
            raise ConfigError(
                f"The training method {name} sets the parameter `{key}` more than once.", "Remove the duplicate."
            )
        try:
            values[key] = float(value)
        except ValueError:
            values[key] = math.nan
        if not 0 <= values[key] < math.inf:
            raise ConfigError(
                f"Invalid parameter value for the training method {name}: {setting:.60}.",
                f"Set `{key}` to a non-negative number.",
            )
    return TrainingMethod(name, {**DEFAULT_PARAMETERS_BY_TRAINING_METHOD[name], **values})


def require_general_method(text: object, subject: str) -> TrainingMethod:
    """Parse the method of a front end that cannot change its gradients, and which `subject` names in the error."""
    method = parse_training_method(text)
    if method.name not in ("fedavg", "auto"):
        raise ConfigError(
            f"{subject} does not support the training method {method.name}.",
            "Omit `method`, or train with a TorchLearner. See docs/guides/training/non-iid-data.md.",
        )
    return method
