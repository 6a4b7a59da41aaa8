"""Simulation of nested swarms, in which each inner swarm merges by itself and submits its head to an outer swarm."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule
from swarmp2p.ml.merge.genesis import validated_initial_model_schema
from swarmp2p.ml.merge.mean_kernels import MAX_AGGREGATION_WEIGHT, MAX_MERGE_INPUTS
from swarmp2p.ml.merge.nesting import require_nestable_merge_rules
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, rule_from_draft
from swarmp2p.ml.merge.tensors import copy_tensors
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.simulation.data import MergedModelSequence, ModelMergeSettings, SimulatedModelUpdate
from swarmp2p.simulation.members import SimulatedMember


@dataclass(frozen=True, slots=True)
class NestedSwarmLayout:
    """The layout and settings of the inner swarms (the lower-level groups) in a simulation of hierarchical federated
    learning.

    Members are assigned in order, `size` to each inner swarm. The last swarm takes the remainder.
    """

    size: int
    rounds: int
    """The number of inner merges per outer merge."""
    terms: ModelMergeSettings
    genesis: Path

    def member_ranges(self, members: int) -> list[range]:
        """Return the range of member indices of each inner swarm (a lower-level group in hierarchical training)."""
        return [range(first, min(first + self.size, members)) for first in range(0, members, self.size)]


def max_simulated_member_count(swarm_size: int | None, inner_rounds: int, inner_rule: str) -> int:
    """Return the maximum number of members that a simulation with these options for hierarchical training (inner swarms
    of `swarm_size` members) can have.

    Raises:
        ConfigError: If `swarm_size` is invalid, or inner swarm options are given without it.
    """
    if swarm_size is None:
        if inner_rounds != 1 or rule_from_draft(inner_rule).id != DEFAULT_RULE_ID:
            raise ConfigError(
                "`inner_rounds` and `inner_rule` apply only to nested swarms, but `swarm_size` is not set.",
                "Pass `swarm_size`, the number of members per inner swarm.",
            )
        return MAX_MERGE_INPUTS
    size = parse_integer_option("swarm_size", swarm_size)
    if size > MAX_MERGE_INPUTS:
        raise ConfigError(
            f"Invalid value for `swarm_size`: {size}.",
            f"Pass 1 to {MAX_MERGE_INPUTS}, because a round aggregates at most that many updates.",
        )
    return size * MAX_MERGE_INPUTS


def create_nested_swarm_layout(
    outer: ModelMergeSettings, genesis: Path, folder: Path, members: int, size: int, rounds: int, rule_text: str
) -> NestedSwarmLayout:
    """Set up the settings and the initial model of the inner (lower-level) swarms of a hierarchical simulation from
    those of the outer (top-level) swarm.

    Raises:
        ConfigError: If real peers would also reject this combination of rules and sizes.
    """
    rule, size, inner_genesis = (
        rule_from_draft(rule_text),
        parse_integer_option("swarm_size", size),
        folder / "inner-genesis.safetensors",
    )
    require_nestable_merge_rules(rule, outer.rule, outer.apply)
    for checked_rule, count, description, hint in (
        (rule, (members - 1) % size + 1, "members in the last inner swarm", "Use a different `swarm_size`"),
        (outer.rule, -(-members // size), "inner swarms", "Use more members or a smaller `swarm_size`"),
    ):
        if checked_rule.min_updates > count:
            raise ConfigError(
                f"The aggregation rule {checked_rule.id} needs at least {checked_rule.min_updates} updates for "
                f"its guarantees to hold, but there are only {count} {description}.",
                f"{hint}, or change the rule or its parameters.",
            )
    copy_tensors(genesis, inner_genesis, outer.weights_schema)
    terms = ModelMergeSettings(
        rule,
        MergedModelAdoptionRule(),
        outer.max_abs,
        validated_initial_model_schema(inner_genesis, rule, outer.max_abs),
    )
    return NestedSwarmLayout(size, parse_integer_option("inner_rounds", rounds), terms, inner_genesis)


@dataclass(slots=True)
class _InnerSwarmPlaceholderLearner:
    """A placeholder learner whose weights are the latest merged model of an inner (lower-level) swarm. It stands for
    the speaker, the member that represents that swarm in the outer swarm.
    """

    head: Path
    weight: int = 1
    finished: bool = False
    shares_statistics = True
    """Its weights are a mean of updates that the inner members have already trained and checked."""

    def train(self, interval: int) -> None:
        """Do nothing, because the members of the lower-level swarm that this learner stands for have already trained."""

    def evaluate(self) -> None:
        """Do nothing, because the members of the lower-level swarm that this learner stands for evaluate the model."""

    def get_weights(self) -> Path:
        return self.head

    def set_weights(self, weights: Path) -> None:
        """Do nothing, because the members of the lower-level swarm that this learner stands for load the model
        themselves.
        """


class InnerSwarms:
    """The inner (lower-level) swarms of a hierarchical simulation, with their model files and their speakers (the
    members that represent them in the outer swarm).
    """

    def __init__(self, nesting: NestedSwarmLayout, members: int, outer: ModelMergeSettings, folder: Path) -> None:
        self._nesting, self._outer, self._member_ranges = nesting, outer, nesting.member_ranges(members)
        self._models: list[MergedModelSequence] = []
        self._speakers: list[SimulatedMember] = []
        for number in range(len(self._member_ranges)):
            swarm_dir = folder / f"swarm-{number}"
            self._speakers.append(
                SimulatedMember(
                    swarm_dir.name,
                    partial(_InnerSwarmPlaceholderLearner, swarm_dir),
                    None,
                    0,
                    keep=False,
                    folder=swarm_dir,
                )
            )
            self._models.append(MergedModelSequence(nesting.terms, nesting.genesis, swarm_dir))

    @property
    def heads(self) -> list[Path]:
        return [models.head for models in self._models]

    def run_inner_rounds(
        self,
        head: Path,
        first_updates: Sequence[SimulatedModelUpdate | None],
        train_members: Callable[[Sequence[Path]], Iterable[SimulatedModelUpdate | None]],
    ) -> list[SimulatedModelUpdate]:
        """Run the rounds of each inner (lower-level) swarm, starting from the global model of the outer (top-level)
        swarm, and return each inner swarm's update for the outer swarm.

        An inner swarm that merged nothing has no update.

        Args:
            head: The outer swarm's latest merged model.
            first_updates: Each member's update for the first inner round, or None if it has none.
            train_members: A function that has all members train again, given each inner swarm's current model.
        """
        results: dict[int, _InnerSwarmPlaceholderLearner] = {}
        self._merge_each_swarm(first_updates, results)
        for _ in range(self._nesting.rounds - 1):
            starts = [results[number].head if number in results else head for number in range(len(self._member_ranges))]
            self._merge_each_swarm([*train_members(starts)], results)
        return [
            self._speakers[number].train(result, head, self._outer, 1) for number, result in sorted(results.items())
        ]

    def _merge_each_swarm(
        self, updates: Sequence[SimulatedModelUpdate | None], results: dict[int, _InnerSwarmPlaceholderLearner]
    ) -> None:
        for number, (member_range, models) in enumerate(zip(self._member_ranges, self._models, strict=True)):
            if swarm_updates := [update for index in member_range if (update := updates[index]) is not None]:
                models.merge(swarm_updates)
                idle = not any(update.trained for update in swarm_updates) and (
                    number not in results or results[number].finished
                )
                results[number] = _InnerSwarmPlaceholderLearner(
                    models.head, min(MAX_AGGREGATION_WEIGHT, sum(update.weight for update in swarm_updates)), idle
                )
