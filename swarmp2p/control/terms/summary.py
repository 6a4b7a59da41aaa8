"""A plain-language summary of a manifest for prospective founders and members, with warnings about risky settings."""

import logging
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.terms.manifest import (
    SECONDS_PER_DAY,
    WORK_WAIT_LIMIT,
    Manifest,
    Rewards,
    min_updates_per_masked_sum,
    secure_aggregation_group_size,
)
from swarmp2p.control.terms.manifest_schema import hides_only_sums
from swarmp2p.control.terms.metric_direction import describe_reversed_direction
from swarmp2p.control.terms.timeouts import (
    ADVISED_GRACE_TO_TRAINING_TIME_RATIO,
    ASSUMED_LINK_BITS_PER_SECOND,
    needed_merge_timeout,
)
from swarmp2p.core.config import MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS, UNLIMITED_ROUNDS
from swarmp2p.core.contributions import Contribution
from swarmp2p.core.types import Address

_MODEL_SHARING_POLICY_TEXTS = {
    True: "Public model: members may share aggregated models with anyone.",
    False: "Private model: members may not share aggregated models with non-members.",
    None: "The model is available to members, and to any third party that a member grants access.",
}
"""The description of who may receive merged models, by the value of `Manifest.public`."""


def review(manifest: Manifest, names: Mapping[Address, str] | None = None) -> Iterator[str]:
    """Describe in plain language the settings that a swarm's founders sign and its members accept.

    Args:
        manifest: The manifest, which must already have its initial model (`genesis`).
        names: Display names for the founders, by address. If given, the founders' addresses may be placeholders, so the
            CID of a draft is not shown.

    Returns:
        An iterator over the lines of the description.

    Raises:
        ConfigError: The manifest has no initial model yet. This is raised during iteration.
    """
    # The founders chose the names and the purpose, so control characters are escaped.
    return map(escape_to_single_line, _describe_agreed_swarm_settings(manifest, names))


def _describe_agreed_swarm_settings(manifest: Manifest, names: Mapping[Address, str] | None) -> Iterator[str]:
    yield f"Swarm {manifest.name!r}" + f", manifest {manifest.cid}" * (names is None or manifest.founded)
    first, *others = manifest.purpose.splitlines() or [""]
    yield f"  purpose     {first}"
    yield from _indent_notes(*(f"> {line}" for line in others))
    yield f"  model       {manifest.genesis_cid}, {manifest.size:,} bytes, aggregated with {manifest.rule}"
    yield from _indent_notes(_MODEL_SHARING_POLICY_TEXTS[manifest.public], sparse_update_aggregation_warning(manifest))
    if manifest.update_schema:
        yield f"  updates     at most {manifest.update_size:,} bytes each"
    yield from _indent_notes(describe_update_visibility(manifest), describe_privacy_budget(manifest))
    if manifest.program is not None:
        yield f"  program     {manifest.program} (CID of the training files that all members use)"
    for attachment in manifest.attachments or ():
        yield f"  attachment  {attachment}"
    if manifest.apply != "replace/1":
        yield f"  apply       members load each aggregated model with the method {manifest.apply}"
    yield f"  founders    {', '.join((names or {}).get(founder, '0x' + founder.hex()) for founder in manifest.founders)}"
    yield (
        f"  membership  an invitation must be signed by {manifest.k_invite} of {len(manifest.founders)} "
        f"founders, or by more than half of the members"
    )
    yield from _indent_notes(founder_takeover_warning(manifest))
    yield f"  start       the first aggregation waits until {manifest.initial_members} members have joined and trained"
    yield (
        f"  trust       tolerates {describe_tolerated_colluders(manifest)}; each aggregation is computed by "
        f"{_pluralize(manifest.q, 'member')}"
    )
    yield from _indent_notes(
        f"Training continues if up to {manifest.may_die} of the {manifest.initial_members} initial members go offline."
        if manifest.may_die > 0
        else "Training waits if any initial member goes offline.",
        secure_aggregation_stall_warning(manifest),
    )
    yield (
        f"  rounds      aggregate every {manifest.sync_interval} local batch{'es' * (manifest.sync_interval != 1)}, "
        f"using at most {_pluralize(manifest.k_max, 'aggregator')}"
    )
    yield from _indent_notes(
        f"A round needs at least {_pluralize(manifest.min_updates, 'update')}, and updates from"
        f" {manifest.fraction:.0%} of the members.",
        f"Members pause for {_format_duration(manifest.every)} after each aggregation." if manifest.every else "",
    )
    yield (
        f"  timeouts    {_format_duration(manifest.collect_timeout)} to collect updates, "
        f"{_format_duration(manifest.wait_limit or manifest.grace)} more for stragglers, "
        f"{_format_duration(manifest.merge_timeout)} to aggregate"
    )
    yield from _indent_notes(
        "Every round waits for all members, however long they are offline."
        if hides_only_sums(manifest.rule)
        else f"A round waits only {_format_duration(manifest.contract_grace)} for members that are offline."
        if manifest.wait_limit or manifest.contract_grace < manifest.grace
        else "",
        f"Anyone may stop the swarm after {_format_duration(manifest.abandon_after)} without an aggregation.",
    )
    yield f"  metric      {manifest.metric.name}: {'higher' if manifest.metric.maximize else 'lower'} is better"
    yield from _indent_notes(
        "Metric values are not recorded on the blockchain, only votes such as whether the model improved."
        * manifest.only_votes,
        metric_direction_warning(manifest),
    )
    yield f"  stops       {_describe_stop_conditions(manifest)}"
    yield from _describe_rewards(manifest.rewards)
    yield from _indent_notes(describe_stake_vs_cheating_gain(manifest), unstake_delay_warning(manifest))


def _indent_notes(*notes: str) -> Iterator[str]:
    """Indent notes under the preceding line, skipping empty ones."""
    return (f"{'':14}{line}" for line in notes if line)


def describe_update_visibility(manifest: Manifest, contributions: Iterable[Contribution] = ()) -> str:
    """State how much of each other's updates members can see, given their `contributions` if training has begun."""
    if manifest.masked:
        visible = f"sums of {min_updates_per_masked_sum(manifest)} updates or more"
        text = f"With secure aggregation, members see only {visible}, as long as no more than {manifest.f} of them collude."
        if any(each.only_evaluates for each in contributions):
            text += " The update of a site that only evaluates adds no data, so a sum may cover fewer sites than that."
        if hides_only_sums(manifest.rule):
            return f"{text} They do see each site's shared test results, and its trees if the model has any."
        return text if manifest.sums_only else f"{text} They do see the test results that a site shares."
    return (
        "Members can read each other's model updates, which can reveal information about the training data. So can a "
        "founder that does not train. With the method auto, an update includes the typical size of the gradients."
    )


def describe_privacy_budget(manifest: Manifest) -> str:
    """Describe the swarm's differential privacy budget, or return an empty string if there is none."""
    if manifest.epsilon is None:
        return ""
    return (
        f"Members agreed on a differential privacy budget of epsilon = {manifest.epsilon:g} per training "
        f"example. The budget is not enforced: each member's training code has to add the noise, and no peer "
        f"can verify that it does."
    )


def single_founder_trust_warning(manifest: Manifest) -> str:
    """Return a warning if members' secrets or funds depend on a single founder, or else an empty string."""
    if len(manifest.founders) > 1 or not (manifest.masked or manifest.epsilon or manifest.rewards):
        return ""
    uses = ", use them to defeat secure aggregation" * manifest.masked + ", collect rewards through them" * (
        manifest.rewards is not None
    )
    return (
        f"The swarm's only founder can admit accounts that it controls{uses}, and therefore controls every "
        f"decision. Join only if you trust the founder."
    )


def founder_takeover_warning(manifest: Manifest) -> str:
    """Return a warning if a few founders could admit enough of their own accounts to control the swarm, or an empty
    string.
    """
    if len(manifest.founders) == 1:
        return single_founder_trust_warning(manifest) or (
            "The swarm's only founder can admit anyone, and therefore controls every decision. Join only if you "
            "trust the founder."
        )
    if manifest.k_invite <= manifest.f:
        few = "single founder" if manifest.k_invite == 1 else f"{manifest.k_invite} founders together"
        return (
            f"Any {few} can admit anyone to the swarm and thereby control every decision. Join only if you "
            f"trust all founders."
        )
    return ""


def secure_aggregation_stall_warning(manifest: Manifest) -> str:
    """Return a warning if the tolerated number of Byzantine members could stall secure aggregation, or else ""."""
    members, updates = 4 * manifest.f, 2 * manifest.f + 1
    if (
        not manifest.masked
        or hides_only_sums(manifest.rule)  # Such a swarm needs all its sites anyway.
        or secure_aggregation_group_size(manifest.rule) > 1
        or (manifest.initial_members >= members and manifest.min_updates >= updates)
    ):
        return ""
    few = "A single malicious member" if manifest.f == 1 else f"{manifest.f} colluding members"
    return (
        f"{few} could block secure aggregation, but could not corrupt the model or read an update. To prevent "
        f"this, the swarm needs at least {members} members, and min_updates = {updates} in its draft configuration."
    )


def sparse_update_aggregation_warning(manifest: Manifest) -> str:
    """Return a warning if the merge rule would treat the elements that sparse updates omit as data, or else an empty
    string.
    """
    codecs = {"wire=sparse", "wire=topk"} & {parameter.partition(".")[0] for parameter in manifest.rule.split(";")}
    if codecs and not manifest.rule.startswith("weighted_mean/"):
        return (
            f"The model may train poorly, because sparse updates ({min(codecs)}) work well only with the aggregation rule"
            ' weighted_mean. For momentum, set apply = "nesterov" under [merge].'
        )
    return ""


def metric_direction_warning(manifest: Manifest) -> str:
    """Return a warning if the metric's direction contradicts its name, or else an empty string."""
    return describe_reversed_direction(manifest.metric.name, maximize=manifest.metric.maximize)


MIN_CHEATING_ROUNDS_STAKE_COVERS = 5
"""The number of rounds of cheating that a stake should cover. A shorter run of rounds would be over before anybody
checks.
"""


def describe_stake_vs_cheating_gain(manifest: Manifest) -> str:
    """Describe for how many rounds a cheater can be paid before the rewards exceed its stake.

    The result is empty if rounds pay nothing.
    """
    if manifest.rewards is None or not manifest.rewards.per_round:
        return ""
    # With any other policy, one member may get nearly everything, for example by declaring a large weight.
    shares = manifest.initial_members if manifest.rewards.policy == "equal" else 1
    rounds = manifest.rewards.min_stake * shares // manifest.rewards.per_round
    covers = (
        f"The minimum stake (deposit) covers the rewards that a cheating member could collect in "
        f"{_pluralize(rounds, 'round')}"
    )
    if rounds >= MIN_CHEATING_ROUNDS_STAKE_COVERS:
        return f"{covers}. A cheater that is detected later than that makes a profit."
    recommended_stake = -(-MIN_CHEATING_ROUNDS_STAKE_COVERS * manifest.rewards.per_round // shares)
    return (
        f'{covers}, so cheating is profitable. Set min_stake = "{recommended_stake}" or more under [rewards] in the'
        " draft configuration."
    )


def unstake_delay_warning(manifest: Manifest) -> str:
    """Return a warning if a cheater could withdraw its stake before the others can vote on it, or else an empty string."""
    if (
        manifest.rewards is None
        or not manifest.rewards.min_stake
        or manifest.rewards.unstake_delay >= manifest.rewards.notice
    ):
        return ""
    return (
        f"A member that cheats and leaves can withdraw its stake after "
        f"{_format_duration(manifest.rewards.unstake_delay)}, before the others can vote to slash it. Set "
        f"unstake_delay = {manifest.rewards.notice} (the notice period) or more under [rewards] in the draft configuration."
    )


def describe_tolerated_colluders(manifest: Manifest) -> str:
    """Return a phrase such as "2 colluding members" for the amount of collusion that the swarm tolerates."""
    others = " other than the founder" if manifest.f and len(manifest.founders) == 1 else ""
    return _pluralize(manifest.f, "colluding member") + others


def join_with_and(names: Sequence[str]) -> str:
    """Join names as in a sentence: "a, b and c"."""
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))


def _pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def _format_duration(seconds: int) -> str:
    """Format a duration in the largest unit that divides it evenly."""
    for unit, length in (("day", SECONDS_PER_DAY), ("hour", 3600), ("minute", 60)):
        if seconds and not seconds % length:
            return _pluralize(seconds // length, unit)
    return f"{seconds:,} s"


def _describe_stop_conditions(manifest: Manifest) -> str:
    is_unlimited = manifest.max_rounds == UNLIMITED_ROUNDS
    conditions = ["when the members vote to stop" if is_unlimited else f"after {manifest.max_rounds} completed rounds"]
    if manifest.patience:
        conditions.append(
            f"after {_pluralize(manifest.patience, 'round')} without an improvement in {manifest.metric.name}"
        )
    if manifest.metric.target is not None:
        conditions.append(
            f"when most members report that {manifest.metric.name} has reached {manifest.metric.target:g}"
        )
    return ", or ".join(conditions)


def _describe_rewards(rewards: Rewards | None) -> Iterator[str]:
    if rewards is None:
        yield "  rewards     none: members are not paid, and no stake (deposit) is required"
        return
    yield (
        f"  rewards     {rewards.per_round:,} units of the token 0x{rewards.token.hex()} per completed round, "
        f"divided by the policy {rewards.policy!r}; {rewards.attester_share:.2%} goes to the members that signed the result"
    )
    yield (
        f"  stake       {rewards.min_stake:,} units, refunded {_format_duration(rewards.unstake_delay)} after a "
        f"withdrawal request; members can vote to slash it, with a notice period of {_format_duration(rewards.notice)}"
    )


_log = logging.getLogger(__name__)

MIN_GRACE_TO_TRAINING_TIME_RATIO = 0.25
"""The shortest advisable deadline for stragglers, as a fraction of the declared training interval."""
SWARM_PURPOSE_PLACEHOLDER_PREFIX = "Say here what the members train together"
"""The beginning of the purpose in a draft that nobody has filled in."""
DEMO_SWARM_PURPOSE_TEXT = "Trying out swarmp2p, on made-up data."
"""The purpose in a newly created project directory, which applies while it still uses synthetic data."""


def log_draft_manifest_warnings(manifest: Manifest) -> None:
    """Log a warning for each setting that the founders may want to change before they sign."""
    for warning in draft_manifest_warnings(manifest):
        _log.warning("%s: %s", escape_to_single_line(manifest.name), warning)


def draft_manifest_warnings(manifest: Manifest) -> list[str]:
    """Return warnings about questionable settings in the filled-in manifest of a swarm that is not deployed yet."""
    warnings, interval = [], manifest.interval_seconds
    # This is only a warning, because users' scripts found trial swarms with the placeholder.
    if manifest.purpose.startswith(SWARM_PURPOSE_PLACEHOLDER_PREFIX):
        warnings.append(
            "`purpose` in the draft configuration is still the placeholder text. Describe what the swarm is "
            "for, because the purpose cannot be changed later."
        )
    if manifest.contract_grace >= WORK_WAIT_LIMIT and manifest.offline_grace and not manifest.wait_limit:
        warnings.append(
            f"every round waits [timing] grace = {manifest.grace} s even for a member that is offline. Remove grace and "
            "offline_grace to wait that long only for members that are working."
        )
    if not manifest.wait_limit and manifest.grace < MIN_GRACE_TO_TRAINING_TIME_RATIO * interval:
        warnings.append(
            f"[timing] grace = {manifest.grace} s is short for a training interval of {interval:g} s: a member "
            f"that lags behind most others by more than that can submit only part of its training. Set [timing] "
            f"grace to {math.ceil(ADVISED_GRACE_TO_TRAINING_TIME_RATIO * interval)}."
        )
    if manifest.merge_timeout < (needed := needed_merge_timeout(manifest)):
        rate = ASSUMED_LINK_BITS_PER_SECOND * needed / manifest.merge_timeout / 1e6
        warnings.append(
            f"with [timing] merge_timeout = {manifest.merge_timeout} s, members need an upload speed of "
            f"{rate:.0f} Mbit/s to deliver their updates in time. Set merge_timeout to {needed} if some members "
            f"have slower connections."
        )
    if short := describe_timeouts_too_short_for_rtt(manifest, manifest.settings.round_trip):
        warnings.append(f"{short}. Otherwise, distant members will miss rounds.")
    return warnings


def describe_timeouts_too_short_for_rtt(manifest: Manifest, round_trip: float) -> str:
    """Describe the agreed timeouts that are too short for a round-trip time in seconds, or return an empty string."""
    minimums = {name: math.ceil(trips * round_trip) for name, trips in MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS.items()}
    short = [f"{name} = {seconds}" for name, seconds in minimums.items() if getattr(manifest, name) < seconds]
    return (
        f"a network round-trip time of {round_trip:g} s requires at least {', '.join(short)} under [timing]"
        if short
        else ""
    )
