"""The sections of `REVIEW.md` on the data that leaves a site, and on the promises that the software enforces."""

from collections.abc import Iterator

from swarmp2p.control.terms.manifest import Manifest, min_updates_per_masked_sum
from swarmp2p.control.terms.manifest_schema import hides_only_sums
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT
from swarmp2p.peer.options import EvaluationDisclosureSettings
from swarmp2p.peer.training.update_exposure import find_exposure
from swarmp2p.programs.default_masks import explain_plain_updates
from swarmp2p.programs.program_kinds import kind_of
from swarmp2p.programs.table_program import uses_default_model
from swarmp2p.project.reviews.markdown import escape_plain_text, format_table, join_paragraphs

_ENFORCED_GUARANTEE_LABEL, _UNENFORCED_GUARANTEE_LABEL = "Enforced", "**Agreed, not enforced**"
_ON_CHAIN_DATA_VISIBILITY_TEXTS = "Anyone with access to the blockchain", "The blockchain, permanently"
RESULT_SHARING_DESCRIPTIONS = {
    "numbers": "this site's test metrics, without sample counts",
    "table": "this site's test metrics with sample counts by class "
    "(also by predicted risk and subgroup, if the script asks for that), unless a count is below ten",
    "exact": "this site's test metrics with exact sample counts by class "
    "(also by predicted risk and subgroup, if the script asks for that), however small",
    "sums": "this site's test counts, but only as part of a sum over at least three sites",
}
_RECIPIENT_DATA_RETENTION_TEXT = "Each recipient, for as long as it chooses"
_SPEED_ROW = (
    "This site's approximate upload rate and, unless rounds have a deadline, how long it downloads, validates and trains",
    "Every round",
    "All members",
    _RECIPIENT_DATA_RETENTION_TEXT,
)


def _name_level(sharing: EvaluationDisclosureSettings) -> str:
    return "exact" if sharing.is_exact else sharing.level or ""


def describe_test_result_sharing(sharing: EvaluationDisclosureSettings) -> str:
    """Describe in one line which test results a site shares, and how to change that."""
    if sharing.level is None:
        return (
            "This site shares no test results beyond those that choose the best model. To share them "
            "with the other members, pass `--share-results table`."
        )
    lent = " They can also evaluate this site's local model." * sharing.shares_model
    return (
        f"The other members receive {RESULT_SHARING_DESCRIPTIONS[_name_level(sharing)]}.{lent} To "
        f"share no results, pass `--share-results nothing`."
    )


def summarize_training_disclosure(
    terms: Manifest, sharing: EvaluationDisclosureSettings, *, has_statistics: bool
) -> dict[str, str]:
    """Condense `data_disclosure_section` and `privacy_guarantees_section` for the review's summary, by topic."""
    sent = ["model weights in every round"]
    sent += ["each scaled column's mean, spread and share of missing values"] * has_statistics
    sent += [RESULT_SHARING_DESCRIPTIONS[_name_level(sharing)]] if sharing.level else []
    sent += ["this site's local model"] * sharing.shares_model
    model_readers = {True: "is public", False: "is meant for the members only", None: "may be passed on by any member"}
    return {
        "What is sent": f"The node sends no data files. It sends {'; '.join(sent)}.",
        "Who sees it": (
            "Secure aggregation shows the members only sums of several sites' weights, within the limits stated below."
            + " The site that creates the initial model reveals its own means and spreads with it." * has_statistics
            if terms.masked
            else "Every member can read this site's weights, because secure aggregation is off."
        )
        + f" The trained model {model_readers[terms.public]}.",
        "Permanent record": "A blockchain keeps this site's identifiers, times of activity, rounded number of samples and "
        + ("votes on each model." if terms.only_votes else "test metric for each model."),
        "Main risks": "Weights can reveal information about individual records. "
        + (
            "Differential privacy is off."
            if terms.epsilon is None
            else f"Differential privacy (epsilon {terms.epsilon:g}) is agreed, but the node cannot verify it."
        )
        + " A malicious training script could hide records in what it sends, so have its code reviewed.",
    }


def describe_plain_updates(program: TrainingScriptBundle, terms: Manifest, study_reason: str = "") -> dict[str, str]:
    """Return a topic for the summary on why a training script's updates are not masked, if they are not."""
    if terms.masked or not kind_of(program.files).has_default_masks:
        return {}
    reason = explain_plain_updates(terms, program.files) or study_reason
    return {"Why there are no masks": reason or "The settings turn them off, with a codec or a low `min_updates`."}


def describe_boosting_disclosure(program: TrainingScriptBundle, terms: Manifest) -> tuple[dict[str, str], list[str]]:
    """Return a topic for the summary and paragraphs for `data_disclosure_section`, if the script has that learner."""
    if not uses_default_model(program.files):
        return {}, []
    if find_exposure(terms.rule, terms.f).is_masked:
        protection = (
            "Members see only the totals of these sums, so training waits whenever a site is missing. They also see this "
            "site's number of patients, and the total number in each small group. If a total would describe few of this "
            "site's patients, the site trains without their values unless you have consented. Where that would falsify "
            "the model, you decide. If the table is too wide for all sites' patients, the totals "
            "can contain whole rows, so this site must first consent or stay out. The checks of the totals assume that "
            "all sites report truthfully, and do not cover combinations of columns."
        )
    else:
        protection = (
            "Members can read these sums. If they would describe few patients, or the table is wide, they can contain "
            "whole rows, so this site must first do without those values, consent or stay out."
        )
    protection += (
        " Members of two fits can subtract their totals. `swarmp2p open --again` therefore splits the patients anew, "
        "which blurs the sums of patients who were added or have left, but gives no bound."
    )
    linear = (
        "The script uses `BoostingLearner`. Its weights consist of the shared model and of the following. In every round: "
        "this site's exact number of training rows and a random tag, which secure aggregation does not hide. For scaling: "
        "the share of missing values, the mean, the mean square and the order of magnitude of each numeric column, and of "
        "a numeric outcome. For the linear model: the mean loss and gradient at seven points, and each input's mean and "
        "mean square weighted by the loss's curvature. These give the number of patients in each class and category and in "
        "each class within a category, and each input's mean by class. With trees: one tree and two validation losses per "
        f"round. At the end: the importance of each predictor. {protection} **These are checks against known kinds of "
        "disclosure. Only differential privacy gives a bound, and this learner does not support it.**"
    )
    if terms.masked and not hides_only_sums(terms.rule):
        trees = "Secure aggregation cannot hide trees, so `BoostingLearner` trains only its linear model."
        return {"Trees": trees}, join_paragraphs(linear, trees)
    summary = (
        "Unless the script sets `max_trees=0`, members see decision trees that describe groups of this site's rows."
        + " Secure aggregation does not hide them." * terms.masked
    )
    return {"Trees": summary}, join_paragraphs(
        linear,
        f"**{summary}** Each leaf reveals that at least `min_samples_leaf` patients (10 by default, and never "
        "fewer than this site's `min_count` without its consent) meet its conditions, "
        "and how far their mean outcome is from the prediction. That can show that all of them had the same outcome, "
        "and overlapping leaves can narrow a group further. This site therefore sends no trees if fewer than `min_count` of "
        "the patients who grow them have one of the outcomes, unless `send_small_groups` in `own.toml` lifts that minimum. "
        "Thresholds lie on a grid that follows from the pooled "
        "means and standard deviations, and are not copied from any row. The trees remain in the trained model.",
    )


def data_disclosure_section(
    terms: Manifest,
    sharing: EvaluationDisclosureSettings,
    *,
    has_statistics: bool,
    is_founder: bool,
    in_study: bool = False,
    uses_auto: bool = False,
) -> list[str]:
    """Return Markdown lines that list all data that this site's node sends out, who receives it and who keeps it.

    In a study (`in_study`), the proposal fixes what is shared, and the script's model is not known yet.
    """
    return [
        *join_paragraphs(
            "The node never sends the files in `data/`. It sends the following information, which is derived "
            "from them. Model weights can reveal information about the records that they were trained on.",
            f"A round takes {terms.sync_interval:,} batches of local training. There are at most {terms.max_rounds:,} rounds"
            + ("." if in_study else ", unless the members vote for more."),
        ),
        *format_table(
            ["Data", "When", "Who can read it", "Who keeps it"],
            [
                *_model_rows(terms, has_statistics, is_founder, in_study, uses_auto),
                _SPEED_ROW,
                *_on_chain_rows(terms, in_study),
                *_test_result_rows(terms, sharing, in_study),
            ],
        ),
        *join_paragraphs(
            "**A malicious training script can leak records through the weights or the metric that it "
            "reports,** and no sandbox can prevent that. Review the script's code before you approve. The "
            "script's printed output stays on this machine."
        ),
    ]


def _model_rows(
    terms: Manifest, has_statistics: bool, is_founder: bool, in_study: bool, uses_auto: bool
) -> Iterator[tuple[str, ...]]:
    update_readers = "Members, only as part of a sum" if terms.masked else "All members"
    update_readers += ", except for trees" * hides_only_sums(terms.rule)
    model_readers = {True: "Anyone", False: "Members", None: "Members, and anyone with whom a member shares it"}
    if in_study:
        yield (
            "The initial model, with the means and standard deviations of this site's columns if the script scales them",
            "If this site hosts the run",
            "The study's sites",
            _RECIPIENT_DATA_RETENTION_TEXT,
        )
    elif is_founder:
        statistics = ", with the means and standard deviations of this site's columns" * has_statistics
        yield (
            f"The initial model{statistics}",
            "Once",
            "Anyone with an invitation ticket",
            _RECIPIENT_DATA_RETENTION_TEXT,
        )
    size = terms.update_size or terms.size
    yield (
        f"The model's weights after local training, at most {size:,} bytes",
        "Every round",
        update_readers,
        _RECIPIENT_DATA_RETENTION_TEXT,
    )
    if uses_auto or in_study:
        yield (
            "The typical size of the gradients for each layer's inputs and outputs, which can show the site's classes",
            "Every round" + ", if the script trains with the method `auto`" * in_study,
            update_readers,
            _RECIPIENT_DATA_RETENTION_TEXT,
        )
    if has_statistics:
        statistics = "The mean, the mean square and the share of missing values of each numeric column"
        yield (
            statistics,
            "Every round" + ", if the script scales its columns" * in_study,
            update_readers,
            _RECIPIENT_DATA_RETENTION_TEXT,
        )
    if terms.only_votes:
        yield (
            "Whether the aggregated model is better than the best one, equal or worse on this site's test data",
            "Every round",
            "All members",
            _RECIPIENT_DATA_RETENTION_TEXT,
        )
    yield (
        "The aggregated model, which has learned from this site's data",
        "Every round",
        model_readers[terms.public],
        _RECIPIENT_DATA_RETENTION_TEXT,
    )


def _on_chain_rows(terms: Manifest, in_study: bool) -> Iterator[tuple[str, ...]]:
    metric = f"The aggregated model's metric ({escape_plain_text(terms.metric.name)}) on this site's test data"
    if terms.only_votes:
        metric = "Whether the aggregated model has improved, or reached its target, on this site's test data"
    yield (
        "The number of samples, rounded to two significant digits, and a hash of the weights",
        "Every round",
        *_ON_CHAIN_DATA_VISIBILITY_TEXTS,
    )
    yield metric, "Every round", *_ON_CHAIN_DATA_VISIBILITY_TEXTS
    yield (
        f"This site's {'key for the run' if in_study else 'public key, IP address and port'}, its votes, and "
        f"the times at which it is active",
        "Continuously",
        *_ON_CHAIN_DATA_VISIBILITY_TEXTS,
    )
    if terms.rewards is not None:
        yield "This site's stake and the rewards that it earns", "Every round", *_ON_CHAIN_DATA_VISIBILITY_TEXTS


def _test_result_rows(
    terms: Manifest, sharing: EvaluationDisclosureSettings, in_study: bool
) -> Iterator[tuple[str, ...]]:
    recipients = "Members and observers", _RECIPIENT_DATA_RETENTION_TEXT
    results = RESULT_SHARING_DESCRIPTIONS[_name_level(sharing) or ("sums" if terms.sums_only else "table")].capitalize()
    when = (
        "During and after training. Disable with `--share-results nothing`"
        if sharing.level
        else "Only if this site passes `--share-results`"
    )
    if in_study:
        when = "During and after each run" if sharing.level else "Never in this study"
    yield f"{results}, and its package versions", when, *recipients
    if not terms.sums_only:
        when = (
            "When training ends. Disable with `--no-share-local-model`"
            if sharing.shares_model
            else "Only if this site passes `--share-local-model`"
        )
        if in_study:
            when = "When training ends" if sharing.shares_model else "Never in this study"
        fallback = "" if terms.masked else " or, if there is none, this site's last model update"
        yield f"A model trained on this site's data alone{fallback}", when, *recipients
    predictions = "The row number, true label and prediction of each test case"
    yield (
        predictions,
        "Only with `swarmp2p cases give`",
        "The members that the command lists",
        _RECIPIENT_DATA_RETENTION_TEXT,
    )


def privacy_guarantees_section(
    terms: Manifest, *, sandboxed: bool, max_weight: int, in_study: bool = False
) -> list[str]:
    """Return Markdown lines that list the swarm's privacy guarantees, such as secure aggregation and differential
    privacy.

    Each is marked as enforced by this site's node or the smart contract, or as relying on the other parties' honesty.
    """
    return [
        *format_table(
            ["Guarantee", "Status", "Explanation"], _privacy_guarantee_rows(terms, sandboxed, max_weight, in_study)
        ),
        *join_paragraphs(
            "The smart contract enforces its rules only as long as the blockchain's operators are honest. "
            "Guarantees that the software does not enforce belong in a written agreement between the parties."
        ),
    ]


def _privacy_guarantee_rows(
    terms: Manifest, sandboxed: bool, max_weight: int, in_study: bool
) -> Iterator[tuple[str, str, str]]:
    yield (
        "Only an approved training script is used for training.",
        _ENFORCED_GUARANTEE_LABEL,
        "The node checks the script's hash at every start. "
        + (
            "A changed script is a new study. Nothing is installed or run before this site's operator consents."
            if in_study
            else "A changed script needs a vote and a new approval at this site."
            + " Before approval, a script only gets a test run in the sandbox, and its results are discarded."
            * sandboxed
        ),
    )
    yield (
        "The script cannot reach the network or this site's key.",
        _ENFORCED_GUARANTEE_LABEL if sandboxed else "**Not enforced**",
        "The script runs in a sandbox." if sandboxed else "The sandbox is turned off at this site.",
    )
    yield (
        "Only members receive model updates. That includes a founder that does not train.",
        _ENFORCED_GUARANTEE_LABEL,
        "The node checks each connection against the contract's member list.",
    )
    if max_weight < MAX_MEMBER_AGGREGATION_WEIGHT:
        yield (
            f"This site's aggregation weight is capped at {max_weight:,} samples.",
            _ENFORCED_GUARANTEE_LABEL,
            "The smart contract rejects a higher weight.",
        )
    yield (
        "Every aggregated model is computed correctly.",
        _ENFORCED_GUARANTEE_LABEL if terms.f else _UNENFORCED_GUARANTEE_LABEL,
        f"Each aggregation is computed independently by {terms.q} members, so a wrong result requires all of them to collude."
        if terms.f
        else "Each aggregation is computed by one member, and no other member verifies it.",
    )
    yield _secure_aggregation_row(terms, in_study)
    yield _differential_privacy_row(terms)
    if terms.public is False:
        yield (
            "Aggregated models are shared only among the members.",
            _UNENFORCED_GUARANTEE_LABEL,
            "This node refuses to publish them, but members can copy them.",
        )
    yield (
        "Models are used only for the stated purpose.",
        _UNENFORCED_GUARANTEE_LABEL,
        "The software cannot control how a copy of a model is used.",
    )
    yield (
        "The other members train honestly on real data.",
        _UNENFORCED_GUARANTEE_LABEL,
        "No member can inspect another member's machine.",
    )


def _secure_aggregation_row(terms: Manifest, in_study: bool) -> tuple[str, str, str]:
    promise = "Other members cannot see this site's own update (secure aggregation)."
    if not terms.masked:
        return promise, "Disabled", "Every member can read this site's update."
    explanation = (
        f"The node masks each update. Members see only sums of at least {min_updates_per_masked_sum(terms)} updates, "
        f"unless more than {terms.f} of them collude."
    )
    if hides_only_sums(terms.rule):
        explanation += " **They do see this site's trees.**"
    else:
        explanation += " With fewer sites, training waits. It goes on without masks only if this site approves that."
    if in_study:
        explanation += " Each site repeats an interrupted round only with the same sites."
    elif terms.min_updates < terms.initial_members:
        explanation += (
            " **A round that is interrupted can be repeated without this site, and the difference between the two sums "
            "can reveal its update.** The blockchain's operator can cause that. To rule it out, require the updates of "
            "all members with `min_updates`."
        )
    return promise, _ENFORCED_GUARANTEE_LABEL, explanation


def _differential_privacy_row(terms: Manifest) -> tuple[str, str, str]:
    if terms.epsilon is None:
        promise = "The information that the model reveals about any one record is bounded (differential privacy)."
        return promise, "Disabled", "The swarm settings specify no privacy budget (epsilon)."
    return (
        f"Training satisfies differential privacy with at most epsilon = {terms.epsilon:g} for each record.",
        _UNENFORCED_GUARANTEE_LABEL,
        "The node refuses a training script that does not track its privacy budget, and records the budget that "
        "the script reports as spent. It cannot verify that the script adds the noise, so check that in the "
        "code. The budget does not cover metrics.",
    )
