"""Whether the members' validation has chosen the model that the contract calls the best one.

The contract judges a model only if enough members report on it, and until then names the latest model as the best.
"""

from swarmp2p.core.chain_view import View
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.round_rules import round_of_best_model
from swarmp2p.core.types import Phase


def is_best_judged(view: View, contracts: int, tally: MergeTally | None = None) -> bool:
    """Return whether the best model deserves that name. `tally` matters only right after a rollback or reopening."""
    if tally is not None and tally.has_returned_unjudged and tally.round == view.round:
        return False
    return view.merged_rounds > 0 and round_of_best_model(view, contracts) <= view.judged_round


def explain_missing_judgment(
    view: View, contracts: int, tally: MergeTally | None = None, last_judged: int | None = None
) -> str:
    """Say why there is no best model, or that the final model was not compared with it. Otherwise, return "".

    `last_judged` is the training's number for `view.judged_round`, if it is known.
    """
    has_stopped = view.phase is Phase.STOPPED
    if is_best_judged(view, contracts, tally):
        if not has_stopped or view.judged_round == view.head_round:
            return ""
        models = "the last models" if last_judged is None else f"the models after round {last_judged}"
        return f"Too few members have validated {models}, so the latest model may be better than the best one."
    if not view.merged_rounds or (view.merged_rounds == 1 and not has_stopped):
        return "No model has been validated yet, so the latest one is used."
    return "Too few members validate to choose a best model, so the latest one is used."
