"""The current round, the member's position and the swarm's settings, as a training script sees them."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.sandbox.messages import SwarmProgress
from swarmp2p.sandbox.script_api import get_script_context

if TYPE_CHECKING:
    from swarmp2p.peer.extension import Swarm


@dataclass(frozen=True, slots=True)
class SwarmInfo:
    """A snapshot of the swarm for which a training script runs.

    Attributes:
        round: The round that starts from the model that the script received last. It is 1 for the initial model, and
            grows by one with each merge. It is also correct after a restart. After the last merge, it is
            `max_rounds + 1`.
        max_rounds: The number of merges after which the swarm stops.
        member: This member's index, counted from 0. In a real swarm, the contract assigns it when the member joins.
        members: The number of members. It is 1 if the script trains alone. Until the first merge, it is at least the
            number of founders.
        simulated: Whether the script runs under `swarmp2p simulate`, where all members share one `data/` directory.
        address: The address of the swarm's contract, or `None` in a simulation or a test run.
        sync_interval: The number of batches in a round.
        metric: The name of the metric that members report.
        rule: The name of the aggregation rule, such as `"weighted_mean"`.
        rule_parameters: All parameters of the aggregation rule, including those with default values.
        apply: The name of the rule by which members adopt a merged model, such as `"replace"`.
    """

    round: int
    max_rounds: int
    member: int
    members: int
    simulated: bool
    address: str | None
    sync_interval: int
    metric: str
    rule: str
    rule_parameters: Mapping[str, float | str]
    apply: str

    @property
    def rule_needs_only_mean(self) -> bool:
        """Whether the aggregation rule uses only the weighted mean of the updates, and does not compare them."""
        return rule_from_draft(self.rule).OF_THE_MEAN


def swarm_info() -> SwarmInfo:
    """Return the current round, this member's position and the swarm's settings, in a project's training script.

    Call it in a method of the learner that `run_learner` received, or inside the `with` block of a callback.

    Raises:
        ConfigError: If the caller is not a project's training script, or the script has not joined the swarm yet.

    Example:
        ```python
        def train(self, interval):
            learning_rate = 0.1 / swarmp2p.swarm_info().round
        ```
    """
    context = get_script_context()
    if context is None or context.progress is None:
        raise ConfigError(
            "swarm_info() is available only while a project's training script takes part in a swarm.",
            "Call it in program/train.py, in a method of your learner or inside the `with` block of your callback.",
        )
    progress, terms, part = context.progress, context.terms, context.peer_settings.get("part") or {}
    member, members = progress.member, progress.members
    if part.get("member") is not None:  # The baseline that trains on the pooled data has no index.
        member, members = part["member"], part["members"] or 1
    rule = rule_from_draft(part.get("rule", terms.rule))
    return SwarmInfo(
        round=1 + (progress.merged_rounds if progress.model_round is None else progress.model_round),
        max_rounds=progress.max_rounds,
        member=member,
        members=members,
        simulated=bool(part),
        address=progress.swarm,
        sync_interval=progress.interval,
        metric=terms.metric.name,
        rule=rule.NAME,
        rule_parameters=dict(rule.parameters),
        apply=part.get("apply", terms.apply).partition(";")[0].partition("/")[0].strip(),
    )


def read_swarm_progress(swarm: "Swarm") -> SwarmProgress:
    """Return the progress that a real member's node reports to its training script."""
    view, loaded = swarm.view, swarm.models.loaded
    me = view.member(swarm.address)
    expected = 1 if view.merged_rounds else len(swarm.terms.founders)  # Founders enroll when their nodes start.
    return SwarmProgress(
        view.round,
        view.merged_rounds,
        view.max_rounds,
        swarm.models.interval,
        model_round=None if loaded is None or loaded[0] == view.head else loaded[1],
        member=0 if me is None else me.index,
        members=max(1, expected, sum(member.status.enrolled for member in view.members)),
        swarm=f"0x{swarm.terms.contract.hex()}",
    )
