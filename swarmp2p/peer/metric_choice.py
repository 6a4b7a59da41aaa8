"""The metric of a swarm whose founder has named none, which follows from what `evaluate` returns.

The metric and its direction are signed before the first round, so the founder's learner evaluates the initial model once.
If that tells nothing, as for a founder without validation data, the terms say "accuracy" with `named_only`. Each member
then refuses its own bare number before it trains, because that number could be a loss.
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any

from swarmp2p.control.terms.draft import Draft, Layer
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.control.terms.metric_direction import choose_metric
from swarmp2p.core.errors import LearnerFailed
from swarmp2p.ml.rng import IsolatedRng
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.peer.training.scoring import preserving_weights

_log = logging.getLogger(__name__)


def try_evaluation(evaluate: Callable[[], Any]) -> Any:
    """Return the result of `evaluate` for an untrained model, or None if it fails. Random numbers stay as they were."""
    try:
        with IsolatedRng(0).activate():
            return evaluate()
    except Exception as error:  # Some models cannot predict before they have been trained.
        _log.info("Cannot evaluate the initial model: %r", error)
        return None


def preview_evaluation(learner: Learner) -> Any:
    """Return the result of `try_evaluation` for a learner, or None if evaluating it would affect its training."""
    capabilities = LearnerCapabilities(learner)
    # A gateway declares that only so that no earlier model is loaded, which this evaluation does not do.
    if capabilities.has_stateful_evaluation and not capabilities.combines_updates:
        return None
    with preserving_weights(learner), (capabilities.evaluating or nullcontext)():
        return try_evaluation(learner.evaluate)


def list_metric_names(returned: Any) -> tuple[str, ...] | None:
    """Return the names in the result of `evaluate`, of which a bare number has none, or None if it reports nothing."""
    if isinstance(returned, Mapping):
        return tuple(map(str, returned)) or None
    return None if returned is None else ()


def with_metric_from(draft: Draft, names: tuple[str, ...] | None) -> Draft:
    """Add the metric that follows from a result of `list_metric_names` to a draft that names none.

    Raises:
        ConfigError: If the metric's direction is neither stated nor known.
    """
    if names is None or draft.value("metric") is not None:
        return draft
    return draft.with_defaults({"metric": choose_metric(names, draft.value("maximize"))}, Layer.ADAPTER)


async def with_learner_metric(draft: Draft, learner: Learner | None) -> Draft:
    """Add the metric of the founder's learner to a draft that names none. See `with_metric_from`."""
    if learner is None or draft.value("metric") is not None:
        return draft
    return with_metric_from(draft, list_metric_names(await LearnerThread(learner).call(preview_evaluation)))


def require_named_result(returned: Any, metric: Metric) -> None:
    """Raise `LearnerFailed` if `evaluate` has returned a bare number whose meaning the swarm's terms leave open."""
    if metric.named_only and list_metric_names(returned) == ():
        raise LearnerFailed(
            "evaluate() returns a bare number, and the swarm's settings do not say what that number measures.",
            f'If it is the {metric.name}, return {{"{metric.name}": value}}. Otherwise, the founder must name your metric '
            "for a new swarm, with the argument `metric`, or with `name` in place of `named_only` in the draft.",
        )
