"""Whether higher or lower values of a metric are better, judged by its name. A direction is never guessed."""

import re
from collections.abc import Sequence

from swarmp2p.core.errors import ConfigError

DEFAULT_METRIC_NAME = "accuracy"

_LOSSES = """
    loss losses error errors err cost regret distance deviation residual residuals divergence entropy crossentropy
    xent xentropy ce bce cce nll logloss deviance perplexity ppl bpc bpb bpd mse rmse msle rmsle nrmse sse mae mape smape
    wape mase medae mad l1 l2 huber hinge logcosh pinball crps brier ece kl kld wer cer eer fpr fnr fdr misclassification
    fid kid lpips hausdorff hd hd95 assd epe aic bic falsepositive falsenegative
"""
_SCORES = """
    accuracy acc auc auroc aucroc rocauc auprc aupr aucpr prauc ap map map50 f1 f2 fbeta fscore fmeasure precision recall
    sensitivity specificity ppv npv tpr tnr predictivevalue negativepredictive truepositive
    truenegative mcc kappa dice dsc iou miou jaccard
    r2 rsquared explainedvariance correlation corr corrcoef pearson pearsonr spearman spearmanr concordance cindex
    cstatistic likelihood loglikelihood loglik elbo bleu sacrebleu rouge rouge1 rouge2 rougel meteor chrf exactmatch
    ndcg mrr hitrate psnr ssim snr similarity silhouette reward
"""
_IS_HIGHER_BETTER = dict.fromkeys(_LOSSES.split(), False) | dict.fromkeys(_SCORES.split(), True)
_AMBIGUOUS_WORDS = frozenset(
    {"minus", "inv", "inverse", "not", "no", "free", "drop", "gap", "reduction", "improvement"}
)
"""Words that may reverse a direction, as in `error_free_rate` or `accuracy_drop`."""
_SCORES_NAMED_AFTER_LOSSES = re.compile(
    r"(^|_)(neg_(log_loss|brier_score|max_error|(root_)?(mean|median)_\w+_(error|deviance))|d2_\w+_score|skill_score)$"
)
"""The names of scikit-learn's scorers, and those of skill scores."""
_WORD = re.compile(r"[A-Z]?[a-z]+\d*|[A-Z]+(?![a-z])\d*|\d+")


def known_direction(name: str) -> bool | None:
    """Return whether higher values are better, or None if `name` is not a usual name of a loss or a score.

    Prefixes and suffixes are ignored, as in `val_loss`, `eval/top5Accuracy` or `recall@10`. A name with words of both
    kinds is known only if it ends in "loss" or "error", as `dice_loss` does. `neg_log_loss` is the opposite of a loss.
    """
    words = _split_into_words(name)
    if _SCORES_NAMED_AFTER_LOSSES.search(name):
        return True
    known = [word for word in words if word in _IS_HIGHER_BETTER]
    if "neg" in words or "negative" in words:  # The word may negate a score, or belong to a name: `hard_negative_loss`.
        return False if {"loglikelihood", "loglik"}.intersection(known) else None
    if known and known[-1] in ("loss", "error"):
        known = known[-1:]
    directions = {_IS_HIGHER_BETTER[word] for word in known}
    is_ambiguous = words[:1] == ["1"] or not _AMBIGUOUS_WORDS.isdisjoint(words)
    return directions.pop() if len(directions) == 1 and not is_ambiguous else None


def _split_into_words(name: str) -> list[str]:
    """Split a name at punctuation and capitals, and join two words that are known together, such as `c_index`."""
    words: list[str] = []
    for part in re.split(r"[^A-Za-z0-9]+", name.replace("²", "2")):
        for word in [part] if part.lower() in _IS_HIGHER_BETTER else _WORD.findall(part):
            if words and words[-1] + word.lower() in _IS_HIGHER_BETTER:
                words[-1] += word.lower()
            else:
                words.append(word.lower())
    return words


def require_known_direction(name: str) -> bool:
    """Return whether to maximize a metric whose direction is not stated. Raise `ConfigError` if its name does not tell."""
    direction = known_direction(name)
    if direction is None:
        raise ConfigError(
            f"The name of the metric {name!r:.70} does not tell whether higher or lower values are better.",
            'Pass maximize=True or maximize=False, or set direction = "maximize" or "minimize" under [metric] in the draft.',
        )
    return direction


def choose_metric(names: Sequence[str], maximize: bool | None) -> str:
    """Return the name of the metric that selects the best model, if the founder has named none.

    That is "accuracy" if `evaluate` returns it, and otherwise its first metric with a known direction.

    Args:
        names: The names of the metrics that `evaluate` returns. A bare number has none.
        maximize: The stated direction, if any. It applies to unknown names, and rules out those of the other direction.

    Raises:
        ConfigError: If the direction is neither stated nor known.
    """
    if not names and maximize is None:
        raise ConfigError(
            "evaluate() returns a bare number, so it is unknown whether higher or lower values are better.",
            'Name the metric: pass metric="loss" or metric="accuracy", or return it as in {"loss": value}.',
        )
    if maximize is None:
        suitable = [name for name in names if known_direction(name) is not None]
    else:
        suitable = [name for name in names if known_direction(name) in (None, maximize)]
    chosen = DEFAULT_METRIC_NAME if DEFAULT_METRIC_NAME in suitable else [*suitable, *names, DEFAULT_METRIC_NAME][0]
    if maximize is None:
        require_known_direction(chosen)
    return chosen


def describe_reversed_direction(name: str, *, maximize: bool) -> str:
    """Return a warning if a metric's direction contradicts its name, or else an empty string."""
    # A swarm that minimizes the default name has a loss without a name.
    if known_direction(name) in (None, maximize) or name == DEFAULT_METRIC_NAME:
        return ""
    verb, better, opposite = ("maximizes", "lower", "minimize") if maximize else ("minimizes", "higher", "maximize")
    return (
        f"The swarm {verb} {name}. If {better} values are better, it will select its worst model as the best one. In "
        f'that case, create it with maximize={not maximize}, or with direction = "{opposite}" under [metric] in the draft.'
    )
