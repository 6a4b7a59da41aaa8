"""The part of `REVIEW.md` on the sums of scores with which the sites choose the best model."""

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.best_model import MIN_DISCLOSED_LOSS
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.project.reviews.markdown import join_paragraphs


def describe_model_choice(terms: Manifest, fewest_sites: int) -> tuple[dict[str, str], list[str]]:
    """Return a topic for the summary and paragraphs for `data_disclosure_section`, or nothing if no gains are summed.

    `fewest_sites` is the smallest number of sites with which the training may start.
    """
    if not terms.asks_for_sums or not rule_from_draft(terms.rule).OF_THE_MEAN:
        return {}, []
    summary = "If the sites disagree on a model, they add up how much their test scores have changed. "
    if fewest_sites > 2:
        summary += "Members see only a sum over at least three sites."
    else:
        summary += "With only two sites, each learns the other's change. From three sites on, members see only the sum."
    return {"Best model": summary}, join_paragraphs(
        f"**{summary}** A change is the difference between a site's scores of the new model and of the best one so far, "
        "weighted by its number of samples. The scores themselves are not sent, but members learn the number of digits of "
        f"a loss of {MIN_DISCLOSED_LOSS} or more. The other sites of a sum can work out this site's part if they all "
        "collude. One of them can estimate it if this site has most of the data, or if the metric has few possible values, "
        "as accuracy on few cases does. This site adds nothing to a sum if it runs with `--share-results votes`, or if its "
        "script has a privacy budget or selects the model itself, as `BoostingLearner` does."
    )
