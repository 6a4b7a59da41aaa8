"""The privacy ledger and the maximum epsilon of a dataset, which belong to the site and not to any study."""

import math
from pathlib import Path

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.ml.privacy.ledger import Ledger
from swarmp2p.ml.privacy.run_share import spent_epsilon
from swarmp2p.programs.study_run import DATASETS_DIR
from swarmp2p.studies.site import DEFAULT_DATASET, SITE_SETTINGS_FILE, Site
from swarmp2p.studies.state import list_studies
from swarmp2p.studies.store import DocumentStore

REVIEW_DELTA = 1e-5
"""The delta at which a review states the spent epsilon. A script chooses its own delta only when it runs."""


def _dataset_names(site: Site, dataset: Path) -> list[str]:
    """Return all names of the resolved directory `dataset`. A directory's own name comes before those of links."""
    paths = sorted((site.path / DATASETS_DIR).glob("*"), key=lambda path: (path.is_symlink(), path.name))
    names = [DEFAULT_DATASET, *(path.name for path in paths)]
    return [name for name in names if site.dataset_path(name).resolve() == dataset]


def _approved_ledgers(site: Site, dataset: Path) -> list[str]:
    return sorted({item.ledger for item in site.approvals().values() if Path(item.dataset).resolve() == dataset} - {""})


def choose_ledger(site: Site, dataset: Path, own_choice: str) -> str:
    """Return the name of a dataset's ledger. `own_choice` is its `privacy_ledger`, which `data/` needs to have a ledger."""
    name = next(iter(_dataset_names(site, dataset)), dataset.name)
    default = "" if name == DEFAULT_DATASET else f"dataset-{name}"
    return own_choice or next(iter(_approved_ledgers(site, dataset)), default)


def carry_over_spending(site: Site, dataset: Path, ledger: str) -> None:
    """Add to `ledger` what was spent on the same directory under other names."""
    others = {*_approved_ledgers(site, dataset), *(f"dataset-{name}" for name in _dataset_names(site, dataset))}
    for other in sorted(others - {ledger, f"dataset-{DEFAULT_DATASET}"}) if ledger else ():
        _open_ledger(ledger).carry_over(Ledger(other))


def _open_ledger(name: str) -> Ledger:
    return Ledger(str(PrivacyBudget(name).data))  # `PrivacyBudget` validates the name.


def max_epsilon(store: DocumentStore, dataset: Path, ledger: str) -> float | None:
    """Return a dataset's limit from `site.toml`, or else the largest epsilon that this site has approved for it.

    A study from which this site withdrew before it joined any run does not count.
    """
    site = store.site
    limits = site.settings().max_epsilon
    if unknown := [name for name in limits if not site.dataset_path(name).is_dir()]:
        raise ConfigError(
            f"[max_epsilon] in {SITE_SETTINGS_FILE} names {unknown[0]!r}, but this site has no such dataset.",
            "Correct the name, or remove the line.",
        )
    if own := [limits[name] for name in _dataset_names(site, dataset) if name in limits]:
        return min(own)
    approvals = site.approvals()
    approved = [
        study.terms.full.epsilon
        for study in list_studies(store)
        if not study.rejection and (approval := approvals.get(study.id)) is not None
        if Path(approval.dataset).resolve() == dataset or (ledger and approval.ledger == ledger)
        if site.id not in study.refusals or any(site.id in item.keys for run in study.runs for item in run.attempts)
    ]
    return max(filter(None, approved), default=None)


def require_allowed_epsilon(store: DocumentStore, dataset: Path, ledger: str, epsilon: float | None) -> None:
    """Raise `ConfigError` if a study's `epsilon` would raise the budget of a dataset."""
    if epsilon is not None and epsilon > (limit := max_epsilon(store, dataset, ledger) or math.inf):
        name = next(iter(_dataset_names(store.site, dataset)), "NAME")
        raise ConfigError(
            f"The study has epsilon = {epsilon:g}, but this site's privacy budget for the dataset is {limit:g}.",
            f'To raise the budget, add the line "{name}" = {epsilon:g} under [max_epsilon] in {SITE_SETTINGS_FILE}.',
        )


def describe_budget(store: DocumentStore, dataset: Path, ledger: str, epsilon: float | None) -> str:
    """Return the review's sentences about a dataset's budget, for a study with this `epsilon`."""
    limit = max_epsilon(store, dataset, ledger) or epsilon
    if limit is None or not ledger:
        return ""
    text = f"The dataset's privacy budget is epsilon = {limit:g} for all studies together."
    if epsilon is None:
        return f"{text} **This study does not require differential privacy, so the budget does not limit what it reveals.**"
    # An exact figure would change the review's code with every round of another study.
    tenths = math.ceil(10 * min(1, spent_epsilon(_open_ledger(ledger), REVIEW_DELTA) / limit))
    amount = {0: "none", 10: "all or nearly all"}.get(tenths, f"at most {tenths * limit / 10:g}")
    return f"{text} Earlier training has spent {amount} of it (at delta = {REVIEW_DELTA:g})."
