"""The members and shared settings of a simulated swarm, and their setup."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.auto_method.model_files import match_method
from swarmp2p.ml.auto_method.momentum import effective_apply_rule
from swarmp2p.ml.extra_state import add_state_tensors, find_state_tensors
from swarmp2p.ml.merge.apply_rules import check_training_during_merge_allowed, parse_model_adoption_rule
from swarmp2p.ml.merge.codec_choice import rule_for_model
from swarmp2p.ml.merge.genesis import initial_model_file, validated_initial_model_schema
from swarmp2p.ml.merge.nesting import reject_speculative_training_options
from swarmp2p.ml.merge.registry import require_rule_suits_update_codec, rule_from_draft
from swarmp2p.ml.merge.tensors import (
    ArrayFramework,
    detect_array_framework,
    infer_schema_without_local_only_tensors,
    infer_weights_schema,
    read_schema,
)
from swarmp2p.ml.merge.training_methods import TrainingMethod
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.learner import is_subprocess_learner
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.simulation.data import Metrics, ModelMergeSettings, weighted_mean_metrics
from swarmp2p.simulation.inner_swarms import InnerSwarms, NestedSwarmLayout, create_nested_swarm_layout
from swarmp2p.simulation.members import (
    MemberFactory,
    MemberModelEvaluation,
    ModelEvaluator,
    SimulatedMember,
    training_method_of,
)


@dataclass(frozen=True, slots=True)
class SimulatedSwarm:
    """The members and shared settings of a simulated swarm."""

    members: Sequence[SimulatedMember]
    """The members, in the order in which their updates are merged."""
    fresh_member: Callable[[int], SimulatedMember]
    """A function that creates an independent copy of a member, with the same data and a new learner."""
    manifest: Manifest
    """The settings that a real swarm of these members would have."""
    terms: ModelMergeSettings
    genesis: Path
    evaluator: ModelEvaluator | None
    """The global evaluator of merged models, or None to use the members' own metrics."""
    out_of_process: bool = False
    """Whether the learners run in other processes, as training scripts or in workers."""
    nesting: NestedSwarmLayout | None = None
    """The layout of the inner swarms, if there are any. `terms` then applies to the outer swarm."""
    method: TrainingMethod = field(default_factory=TrainingMethod)
    """The training method of the learners."""

    def evaluator_for(self, index: int) -> ModelEvaluator | None:
        """Return the user's function for evaluating the global model if it should run on the learner of member `index`,
        or else None.

        It runs with the first member, or with all members under FedBN, where each has some layers of its own.
        """
        return self.evaluator if index == 0 or self.method.name == "fedbn" else None

    def aggregate_metrics(self, evaluations: Sequence[MemberModelEvaluation]) -> Metrics:
        """Combine all members' evaluations of a model into its overall metrics."""
        member_metrics = [
            evaluation.metrics if self.evaluator is None else evaluation.global_metrics for evaluation in evaluations
        ]
        return weighted_mean_metrics(member_metrics, [evaluation.weight for evaluation in evaluations])


def create_swarm(
    factory: MemberFactory,
    members: Sequence[SimulatedMember],
    manifest: Manifest,
    initial_model: Mapping[str, Any] | str | Path | None,
    evaluator: ModelEvaluator | None,
    stack: ExitStack,
    *,
    has_inner_swarms: bool,
) -> tuple[SimulatedSwarm, ArrayFramework]:
    """Set up a simulated swarm as the `swarmp2p found` command would set up a real one, and return it with the kind of
    arrays that its learners use.
    """
    rule = rule_from_draft(manifest.rule)
    apply_rule = parse_model_adoption_rule(manifest.apply, complete=False)
    require_rule_suits_update_codec(rule)
    check_training_during_merge_allowed(apply_rule, overlap=bool(manifest.settings.overlap))
    if rule.min_updates > len(members):
        raise ConfigError(
            f"The aggregation rule {rule.id} needs at least {rule.min_updates} updates for its guarantees to "
            f"hold, but there are only {len(members)} members.",
            "Use more members, or change the rule or its parameters.",
        )

    with members[0].learner() as learner:
        learner_weights = learner.get_weights()
        get_untrained = LearnerCapabilities(learner).untrained
        out_of_process = factory.is_remote or is_subprocess_learner(learner)
        method = training_method_of(learner)
    if method.is_stateful and not factory.keep:
        raise ConfigError(
            f"The training method {method.name} keeps per-member state between rounds, so it cannot be used "
            f"with `keep_learners=False`.",
            "Remove `keep_learners=False`.",
        )
    if initial_model is not None and method.name in ("scaffold", "fedbn"):
        _require_model_fits_training_method(initial_model, learner_weights, method)

    untrained = get_untrained() if get_untrained else None
    model = _prepare_initial_model_file(initial_model, learner_weights, untrained, factory.folder)
    genesis = stack.enter_context(initial_model_file(rule, model))
    rule = rule_for_model(manifest.rule, read_schema(genesis))
    schema = validated_initial_model_schema(genesis, rule, manifest.max_abs)
    limits = manifest.settings.limit_updates is not False
    apply_rule = effective_apply_rule(
        apply_rule, rule, schema, interval=manifest.sync_interval, allows_momentum=not has_inner_swarms
    )
    terms = ModelMergeSettings(rule, apply_rule, manifest.max_abs, schema, limits)
    for member in members:
        member.swarm_schema, member.epsilon = schema, manifest.epsilon
    swarm = SimulatedSwarm(
        members, factory.fresh_member, manifest, terms, genesis, evaluator, out_of_process, method=method
    )
    return swarm, detect_array_framework(learner_weights)


def _prepare_initial_model_file(
    initial_model: Mapping[str, Any] | str | Path | None,
    learner_weights: Mapping[str, Any] | Path,
    untrained: Collection[str] | None,
    folder: Path,
) -> Path:
    """Return a file with `initial_model`, or else with `learner_weights`, and with the training method's own tensors."""
    target = folder / "first.safetensors"
    model = target
    if isinstance(initial_model, str | Path):
        model = Path(initial_model)
    elif initial_model is None:
        write_initial_model(learner_weights, target, untrained, keeps_aliases=True)
    else:  # The given weights may lack optional tensors.
        write_initial_model(initial_model, target, untrained and initial_model.keys() & untrained, keeps_aliases=True)
    model = add_state_tensors(model, find_state_tensors(learner_weights), target)
    return match_method(model, infer_weights_schema(learner_weights), target, untrained)


def _require_model_fits_training_method(
    initial_model: Mapping[str, Any] | str | Path, learner_weights: Mapping[str, Any] | Path, method: TrainingMethod
) -> None:
    """Check that the initial model has exactly the tensors that the federated training method (such as SCAFFOLD or
    FedBN) transmits.

    A method may transmit tensors that the model does not have, and keep some of the model's tensors local.
    """
    given = infer_weights_schema(Path(initial_model) if isinstance(initial_model, str) else initial_model)
    exchanged = infer_schema_without_local_only_tensors(learner_weights, given)
    mismatched = given.by_name().keys() ^ exchanged.by_name().keys()
    if not mismatched:
        return
    name = min(mismatched)
    if name in given.by_name():
        problem = f"contains the tensor {name}, which members do not exchange with the training method {method.name}"
    else:
        problem = f"lacks the tensor {name}, which the training method {method.name} needs"
    raise SchemaMismatch(
        f"The initial model {problem}.",
        f'Save the initial model with `save_initial_model(model, path, method="{method.name}")`.',
    )


def split_into_nested_swarms(
    swarm: SimulatedSwarm, folder: Path, size: int | None, rounds: int, rule: str
) -> tuple[SimulatedSwarm, InnerSwarms | None]:
    """Group the members into inner (lower-level) swarms of `size` for hierarchical training, and return `swarm` as the
    outer (top-level) swarm together with them. If `size` is None, `swarm` is unchanged.
    """
    if size is None:
        return swarm, None
    reject_speculative_training_options(PeerSettings(overlap=bool(swarm.manifest.settings.overlap)))
    members = len(swarm.members)
    nesting = create_nested_swarm_layout(swarm.terms, swarm.genesis, folder, members, size, rounds, rule)
    return replace(swarm, nesting=nesting), InnerSwarms(nesting, members, swarm.terms, folder)
