"""The one-time advice to a founder whose lossless swarm spends most of its time on transfers."""

import logging
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from statistics import fmean

import trio

from swarmp2p.common.durations import format_duration
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.codec_choice import rule_with_codec
from swarmp2p.ml.merge.registry import require_rule_suits_update_codec, rule_from_draft
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.peer.context import Context
from swarmp2p.peer.status.round_times import RoundTimes

_log = logging.getLogger(__name__)

CODEC_ADVICE_FILE = "codec_advice.json"
"""A file in a founder's home that lists the contracts of the swarms for which the advice was given."""
ADVISED_CODEC = "int4"
SLOW_ROUNDS = 3
"""The number of consecutive rounds in which transfers must take more than half of the time."""
MIN_MODEL_BYTES = 2_000_000
"""The size below which latency, which no codec reduces, may explain slow transfers."""
MIN_SAVED_SECONDS, MIN_SAVED_SHARE = 5.0, 0.25
"""The smallest saving per round that is worth a message, in seconds and as a share of the round."""


def traffic_share_with_codec(rule: Rule, model: ModelFileSchema) -> float | None:
    """Return the share of its bytes that a lossless swarm would still send with `ADVISED_CODEC`.

    Updates and merged models can shrink differently, and the larger share counts. The result is None if the rule
    already has a codec or secure aggregation, or does not permit the codec.
    """
    if not rule.wire.plain or rule.parameters["down"] != "plain":
        return None
    try:
        coded = rule_from_draft(rule_with_codec(rule.id, ADVISED_CODEC))
        require_rule_suits_update_codec(coded)
        coded.check_schema(model)
        update_bytes = coded.wire.sent(coded.update_schema(model))
        steps = coded.steps(model)
    except SwarmError:
        return None
    model_bytes = model.size if steps is None else sum(map(steps.length, range(steps.chunks)))
    return max(update_bytes / rule.update_schema(model).size, model_bytes / model.size)


def describe_codec_saving(rounds: Collection[RoundTimes], model_bytes: int, share: float) -> str | None:
    """Return the advice, or None if a codec that leaves `share` of the bytes would save too little in such rounds."""
    total = fmean(times.total for times in rounds)
    transferring = fmean(times.transferring for times in rounds)
    saved = transferring * (1 - share)
    if model_bytes < MIN_MODEL_BYTES or saved < max(MIN_SAVED_SECONDS, MIN_SAVED_SHARE * total):
        return None
    return (
        f"Transfers limit this swarm: they took {format_duration(transferring)} of {format_duration(total)} per round in "
        f"the last {len(rounds)} rounds. The lossy codec {ADVISED_CODEC} would send about "
        f"{model_bytes * share / 1e6:,.1f} MB instead of {model_bytes / 1e6:,.1f} MB per model, and save up to "
        f'{format_duration(saved)} per round. A swarm\'s codec cannot change, so pass codec="{ADVISED_CODEC}" to create() '
        f'for the next swarm, or set codec = "{ADVISED_CODEC}" under [merge] in its draft. '
        "See docs/concepts/aggregation.md#quantization-and-compression"
    )


class CodecAdvisor:
    """A watcher of round times that warns a founder at most once per swarm, also across restarts."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._slow_rounds = deque[RoundTimes](maxlen=SLOW_ROUNDS)
        self._became_slow = trio.Event()

    def add(self, times: RoundTimes) -> None:
        """Record a finished round."""
        if times.transferring > times.total / 2:
            self._slow_rounds.append(times)
        else:
            self._slow_rounds.clear()
        if len(self._slow_rounds) == SLOW_ROUNDS and self._applies():
            self._became_slow.set()

    async def run(self) -> None:
        """Wait until the advice is due, and give it."""
        ctx = self._ctx
        await self._became_slow.wait()
        try:
            model = await ctx.models.schema()
        except SwarmError as error:
            _log.debug("Cannot estimate what a codec would save: %s", error)
            return
        share = await ctx.run_in_thread(lambda: traffic_share_with_codec(ctx.rule, model))
        if share is None:
            return
        while len(self._slow_rounds) < SLOW_ROUNDS or not (
            advice := describe_codec_saving(self._slow_rounds, model.size, share)
        ):
            self._became_slow = trio.Event()
            await self._became_slow.wait()
        await ctx.run_in_thread(lambda: self._warn_unless_told(advice))

    def _applies(self) -> bool:
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        is_founder = me is not None and not {me.address, me.owner}.isdisjoint(ctx.manifest.founders)
        has_real_links = ctx.tls is not None and ctx.tls.server.has_remote_client
        # Sums, counts and trees must arrive exactly, and an extension that loads other models may restrict the codecs.
        return (
            is_founder
            and has_real_links
            and not ctx.site.learner.capabilities.shares_statistics
            and not ctx.extensions.owns_weights
        )

    def _warn_unless_told(self, advice: str) -> None:
        path = self._ctx.site.home.path / CODEC_ADVICE_FILE
        contract = f"0x{self._ctx.contract.address.hex()}"
        told = {}
        with suppress(SwarmError, OSError):
            told = read_saved_command_state(path)
        if contract not in told:
            _log.warning("%s", advice)
            with suppress(SwarmError, OSError):
                save_command_state(path, told | {contract: ADVISED_CODEC})
