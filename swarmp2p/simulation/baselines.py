"""The baselines of a simulation: each member trained alone, and one model trained on the pooled data."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, rule_from_draft
from swarmp2p.ml.merge.tensors import WeightsWithMetadata, detect_array_framework, read_weights, write_weights
from swarmp2p.ml.merge.training_methods import TrainingMethod
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.simulation.data import Metrics, ModelMergeSettings, parse_metrics
from swarmp2p.simulation.executor import SimulatedMemberExecutor, open_simulation_worker_pool
from swarmp2p.simulation.history import History
from swarmp2p.simulation.members import MemberFactory, MemberModelEvaluation, SimulatedMember
from swarmp2p.simulation.simulated_swarm import SimulatedSwarm


def prepare_plain_training_for_baselines(
    factory: MemberFactory, pool: SimulatedMemberExecutor, processes: int, stack: ExitStack
) -> tuple[MemberFactory, SimulatedMemberExecutor]:
    """Return a member factory and an executor for the baselines, with the same data and initial model, but without the
    federated training method (such as FedProx or FedBN).

    A method would tie a lone member's model to the initial one, or make others evaluate it with their own layers.
    """
    swarm = pool.swarm
    if swarm.method.is_plain:
        return factory, pool
    factory = replace(factory, method=TrainingMethod(), folder=factory.folder / "plain")
    factory.folder.mkdir()
    members = factory.members()
    with members[0].learner() as learner:
        learner_weights: Any = learner.get_weights()
    # A method may keep tensors local or add its own, so only the tensors that both models have are copied.
    framework = detect_array_framework(learner_weights)
    genesis_weights = read_weights(swarm.genesis, framework, swarm.terms.weights_schema.by_name())
    weights = WeightsWithMetadata(learner_weights)
    weights |= {name: genesis_weights[name] for name in genesis_weights.keys() & weights.keys()}
    initial_model = factory.folder / "first.safetensors"
    schema = write_weights(weights, initial_model)
    terms = ModelMergeSettings(rule_from_draft(DEFAULT_RULE_ID), MergedModelAdoptionRule(), swarm.terms.max_abs, schema)
    plain_swarm = SimulatedSwarm(
        members, factory.fresh_member, swarm.manifest, terms, initial_model, swarm.evaluator, swarm.out_of_process
    )
    return factory, stack.enter_context(open_simulation_worker_pool(plain_swarm, processes))


def add_baselines_to_history(
    history: History, pool: SimulatedMemberExecutor, factory: MemberFactory, rounds: int, batches: int
) -> None:
    """Add the baselines to `history`: each member trained alone, and one model trained on the pooled data.

    All of them start from the swarm's initial model. The pooled learner gets every row, including those that members
    set aside as test data. Members therefore evaluate its model only if their test data does not come from these rows.
    Otherwise, the pooled learner evaluates it on the rows that it set aside itself.
    """
    swarm = pool.swarm
    trained = list(pool.map_members(partial(_train_local_only_baseline, rounds=rounds, batches=batches)))
    for member, (model, metrics, at_home) in zip(swarm.members, trained, strict=True):
        history.alone[member.name] = _evaluate_model_on_all_members(pool, model) if metrics is None else metrics
        history.at_home[member.name] = at_home
    if (central := factory.central()) is None:
        return
    model = swarm.genesis
    is_evaluated_by_members = swarm.evaluator is None and _members_have_separate_test_data(factory, swarm, trained)
    for _ in range(rounds):
        model, metrics = _train_member_from_model(swarm, central, model, batches * len(swarm.members))
        if metrics is None and is_evaluated_by_members:
            metrics = _evaluate_model_on_all_members(pool, model)
        elif metrics is None:
            with central.learner() as learner:
                metrics = central.evaluate_model(learner, model, swarm.terms, None).metrics
        history.central.append(metrics)
        with central.learner() as learner:
            capabilities = LearnerCapabilities(learner)
            if capabilities.manages_rounds and capabilities.has_finished():
                break


def _members_have_separate_test_data(
    factory: MemberFactory, swarm: SimulatedSwarm, trained: Sequence[tuple[Path, Metrics | None, Metrics]]
) -> bool:
    """Return whether each member selects its test data by its member index, not from the rows that it is given, so that
    giving it the whole dataset changes none of its metrics.
    """
    runs_training_scripts = swarm.out_of_process and not factory.is_remote
    if runs_training_scripts or len(trained) < 2 or not factory.passes_member_number:
        return False
    for number, (model, _, at_home) in enumerate(trained):
        member = factory.with_all_rows(number)
        with member.learner() as learner:
            if member.evaluate_model(learner, model, swarm.terms, None).metrics != at_home:
                return False
    return True


def _train_local_only_baseline(
    swarm: SimulatedSwarm, index: int, *, rounds: int, batches: int
) -> tuple[Path, Metrics | None, Metrics]:
    """Train a fresh copy of a member alone, and return its model file, its global metrics and its own metrics."""
    member = swarm.fresh_member(index)
    model, global_metrics = _train_member_from_model(swarm, member, swarm.genesis, rounds * batches)
    # A learner that manages its own rounds trains only one of them in each call.
    for _ in range(rounds - 1):
        with member.learner() as learner:
            capabilities = LearnerCapabilities(learner)
            if not capabilities.manages_rounds or capabilities.has_finished():
                break
        model, global_metrics = _train_member_from_model(swarm, member, model, batches)
    with member.learner() as learner:
        return model, global_metrics, parse_metrics(learner.evaluate(), member.warn)


def _train_member_from_model(
    swarm: SimulatedSwarm, member: SimulatedMember, model: Path, batches: int
) -> tuple[Path, Metrics | None]:
    """Train a member from `model`, and return its weights file and the global evaluator's metrics, if there is one."""
    with member.learner() as learner:
        # Load even the member's own weights, because other members may share the model in memory.
        member.load(learner, model, swarm.terms)
        learner.train(batches)
        saved = member.save(learner, swarm.terms)
        if LearnerCapabilities(learner).manages_rounds:  # Its step takes effect only in a merged model.
            member.load(learner, saved, swarm.terms)
        return saved, None if swarm.evaluator is None else parse_metrics(swarm.evaluator(learner), member.warn)


def _evaluate_model_on_all_members(pool: SimulatedMemberExecutor, model: Path) -> Metrics:
    return pool.swarm.aggregate_metrics(list(pool.map_members(partial(_evaluate_model_on_member, model=model))))


def _evaluate_model_on_member(swarm: SimulatedSwarm, index: int, *, model: Path) -> MemberModelEvaluation:
    member = swarm.members[index]
    with member.learner() as learner:
        return member.evaluate_model(learner, model, swarm.terms, None)
