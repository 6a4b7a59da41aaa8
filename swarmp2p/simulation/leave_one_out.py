"""Leave-one-site-out validation, in which each member tests a model that the other members have trained."""

import logging
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.training_methods import PERSONALIZED_MODEL_METRIC_PREFIX
from swarmp2p.simulation.data import MergedModelSequence
from swarmp2p.simulation.executor import open_simulation_worker_pool
from swarmp2p.simulation.history import History, SimulatedRound
from swarmp2p.simulation.members import MemberFactory, summarize_evaluations
from swarmp2p.simulation.rounds import run_rounds
from swarmp2p.simulation.simulated_swarm import SimulatedSwarm

_log = logging.getLogger(__name__)


def require_members_can_be_held_out(swarm: SimulatedSwarm) -> None:
    """Raise `ConfigError` if leave-one-site-out validation is impossible for `swarm`."""
    needed = max(2, swarm.terms.rule.min_updates + 1)
    if len(swarm.members) < needed:
        raise ConfigError(
            f"Leave-one-site-out validation needs at least {needed} members with the aggregation rule {swarm.terms.rule.id}.",
            "Use more members.",
        )
    if swarm.nesting is not None:
        raise ConfigError("Leave-one-site-out validation does not support nested swarms.", "Omit `swarm_size`.")
    if swarm.method.name == "fedbn":
        raise ConfigError(
            "Leave-one-site-out validation does not support fedbn, because a held-out member has not trained its own layers.",
            "Choose another training method.",
        )


def add_held_out_results_to_history(
    history: History, swarm: SimulatedSwarm, factory: MemberFactory, processes: int, rounds: int
) -> None:
    """Train a swarm without each member in turn, and let that member evaluate the swarm's last model.

    Each swarm has new learners and starts from the initial model, so nothing that the member has trained reaches it.
    """
    _check_members_report_own_metrics(history.rounds[-1])
    batches = swarm.manifest.sync_interval
    overlap = bool(swarm.manifest.settings.overlap)
    results = []
    for index in range(len(swarm.members)):
        with TemporaryDirectory(dir=factory.folder, ignore_cleanup_errors=True) as folder:
            others = replace(factory, folder=Path(folder)).members()
            for member in others:
                member.swarm_schema = swarm.terms.schema
            held_out = others.pop(index)
            models = MergedModelSequence(swarm.terms, swarm.genesis, Path(folder))
            with open_simulation_worker_pool(replace(swarm, members=others, evaluator=None), processes) as pool:
                for _ in run_rounds(pool, models, rounds, batches, overlap=overlap):
                    pass
            with held_out.learner() as learner:
                evaluation = held_out.evaluate_model(learner, models.head, swarm.terms, None)
        history.held_out[held_out.name] = {
            name: value
            for name, value in evaluation.metrics.items()
            if not name.startswith(PERSONALIZED_MODEL_METRIC_PREFIX)
        }
        results.append(evaluation)
    history.held_out_details = summarize_evaluations(results)


def _check_members_report_own_metrics(round_: SimulatedRound) -> None:
    first, *later = round_.members.values()
    hint = "Make each learner's `evaluate` test the model on that member's own data."
    if not any((first, *later)):
        raise ConfigError(
            "Leave-one-site-out validation needs the members' own metrics, but no learner reported any.", hint
        )
    if all(metrics == first for metrics in later):
        _log.warning(
            "All members report the same metrics. If they share a test set, no site's data is held out. %s", hint
        )
