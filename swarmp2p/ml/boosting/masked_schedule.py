"""The rounds in which the sites of a masked fit judge their totals, before any of them sends a sum.

Two totals over different sites reveal their difference. So a fit has a fixed set of sites (`fit.slots`), and a site
whose sums were in a total (`fit.summed`) must be in every later one. Until the first sum, any change makes the sites count
again.
"""

from enum import IntEnum

import numpy as np

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.masked_format import MAX_COUNT
from swarmp2p.ml.boosting.model import Stage, read_count, read_verdicts
from swarmp2p.ml.boosting.roll_call import RollCall, Status
from swarmp2p.ml.boosting.schedule import FITTED, SUMS, Schedule, cleared, scalars
from swarmp2p.ml.disclosure.group_counts import OUTCOME, Verdict, judge_totals


class Check(IntEnum):
    """What the sites count in a round. The classes come first, because leaving one out changes all other groups."""

    NONE = 0
    SITES = 1
    OUTCOME = 2
    INPUTS = 3
    DONE = 4

    @property
    def columns(self) -> slice:
        """The columns of the groups that are counted."""
        return slice(OUTCOME, None) if self is Check.OUTCOME else slice(OUTCOME)


def read_check(model: Tensors) -> Check:
    """Return the check to which a model's sums belong."""
    return Check(read_count(model, "fit.check", Check.DONE))


def next_state(schedule: Schedule, merged: Tensors, colluders: int, *, may_grow_trees: bool) -> Tensors:
    """Return the next state of a masked fit, with zeros in place of the sums.

    Raises:
        ConfigError: If fewer sites train than have sent sums before.
    """
    roll = RollCall.read(merged)
    check = read_check(merged)
    has_summed = (merged["fit.summed"] > 0.5) & (roll.shares > 0)
    state = (
        cleared(merged, *SUMS) | scalars({"round": read_count(merged, "round") + 1}) | {"fit.summed": has_summed * 1.0}
    )
    has_other_sites = check > Check.SITES and (roll.is_training != (merged["fit.slots"] > 0.5)).any()
    if check is Check.NONE or Status.CHANGED in roll.statuses or has_other_sites:
        if (merged["fit.summed"] > 0.5).any():
            raise _lost_site_error()
        return cleared(state, *FITTED, "stage", "log_rows") | scalars({"fit.check": Check.SITES})
    sites = roll.is_training * 1.0
    if check is Check.DONE:  # The first round of the scaling has no sums, so a site could still leave in it.
        summed = {"fit.summed": sites} | scalars({"fit.min_sites": sites.sum()})
        return (
            state if Status.NEW in roll.statuses else schedule.next_state(merged, may_grow_trees=may_grow_trees)
        ) | summed
    if Status.NEW in roll.statuses:
        return state
    state |= scalars({"fit.check": check + 1})
    if check is Check.SITES:
        if sites.sum() < read_count(merged, "fit.min_sites"):
            raise _lost_site_error()
        return state | {"fit.slots": sites} | scalars({"stage": Stage.INITIAL if sites.any() else Stage.FINISHED})
    capped, small_sites = merged["sums.groups"] / roll.smallest_share
    judged = judge_totals(np.rint(capped * roll.minimum), small_sites > 0.5, (colluders + 1) * roll.minimum)
    verdicts = read_verdicts(merged)
    if has_summed.any():  # The totals with and without a group would reveal the earlier sites' part of it.
        judged[(verdicts == Verdict.LEFT_OUT) & (small_sites > 0.5)] = Verdict.LEFT_OUT
    verdicts[:, check.columns] = judged[:, check.columns]
    state["fit.groups"] = verdicts.astype(np.float32)
    if check is Check.OUTCOME:
        return state
    checked = {name: state[name] for name in ("fit.check", "fit.groups", "fit.summed")}
    totals = {
        "fit.measured": merged["sums.measured"] / roll.smallest_share * roll.total_patients,
        "fit.sites_with_rows": merged["sums.has_rows"] / roll.smallest_share,
    }
    checked |= {name: np.rint(total).clip(0, MAX_COUNT).astype(np.int32) for name, total in totals.items()}
    return schedule.next_state(merged | checked, may_grow_trees=may_grow_trees)


def _lost_site_error() -> ConfigError:
    return ConfigError(
        "A site that has trained this model no longer trains, and a total without it would reveal its sums.",
        "Have that site train again with its key and its table, or start a new fit without it.",
    )
