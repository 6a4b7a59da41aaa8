"""What the default model would reveal or leave out of a site's table, and the site's answer before it signs."""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from swarmp2p.common.earlier_fits import count_earlier_fits
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.home import key_of
from swarmp2p.common.project_dir import DATA_DICTIONARY_FILE, INITIAL_MODEL_FILE, PEER_HOME_DIR, ProjectDir
from swarmp2p.common.table_program import uses_default_model
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.group_counts import count_groups
from swarmp2p.ml.disclosure.questions import Question
from swarmp2p.ml.disclosure.risks import (
    ask_about_readable_sums,
    describe_censored_risk,
    describe_small_groups,
    foresee_risk,
    list_groups,
)
from swarmp2p.ml.disclosure.training_rows import TrainingTable, check_training_rows
from swarmp2p.ml.tabular.data_dictionary import SiteSettings, parse_data_dictionary_text, read_site_settings
from swarmp2p.peer.training.update_exposure import find_exposure
from swarmp2p.project.fit_version import find_fit_version
from swarmp2p.project.reviews.approval import SMALL_GROUPS_HEADING
from swarmp2p.project.reviews.markdown import code_span, join_paragraphs
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.sandbox.site_minimum import SiteMinimum, read_site_minimum

ANSWER_DESCRIPTIONS = {
    "trains": "will train, and has had nothing to decide so far.",
    "consents": "will train, and has consented to what its sums may reveal.",
    "stays_out": "will only evaluate, unless masks protect its patients. The model may lack its data.",
}
"""What the inviter is told about a site, by the result of `read_answer`."""
_CONSENTED = (
    "This site has consented for this script, so it sends sums from which other members may recover its patients' whole "
    "rows. To withdraw that, remove the code from send_small_groups in own.toml."
)
_POOLED = (
    "This site's small groups are used if enough other sites have such patients, and are otherwise left out. You need "
    "not do anything. Only if you consent are they always used, at this risk:"
)
_ASKED_LATER = "Before this site sends any sum, its node asks you how to continue."
_LEFT_OUT = "This site trains without these values, and the model records that. You need not do anything."
_LEFT_OUT_IF_UNHIDDEN = (
    "These groups are used if enough other sites have such patients. Otherwise, this site trains without their values, "
    "and the model records that. You have to decide only if doing without them would falsify the model."
)
_STAYS_OUT = (
    "Wherever this site would have to consent, it stays out and only evaluates. To change that, remove the code from "
    "stay_out in own.toml."
)


class _Question(NamedTuple):
    """Everything on which the findings depend, apart from the table."""

    minimum: int
    censors: bool
    exposure: Exposure
    sites: int
    is_fixed: bool
    earlier_fits: int


class _Findings(NamedTuple):
    """The risk on which the site must decide, and the messages of `CheckedRows`."""

    risk: str
    omissions: tuple[str, ...] = ()
    warning: str = ""
    groups: str = ""
    """The small groups that a fixed fit can do without."""
    loses_class: bool = False
    """Whether doing without them leaves out a class."""


def require_answer(folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest) -> None:
    """Raise `ConfigError` if masks cannot protect the site's patients, and it neither consents nor stays out.

    This is for studies and for the scripts of earlier releases, whose nodes cannot ask.
    """
    if (judged := _judge_table(folder, program, terms)) is not None:
        findings, minimum = judged
        if findings.risk and not (minimum.has_consent or minimum.stays_out):
            raise minimum.ask(findings.risk)


def read_answer(folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest) -> str:
    """Return the key in `ANSWER_DESCRIPTIONS` for a site that has passed `require_answer`, or "" for other scripts."""
    version = find_fit_version(program, terms, folder / INITIAL_MODEL_FILE)
    if version <= 2:
        return ""
    minimum = read_site_minimum(folder, program, terms)
    if minimum.has_consent or minimum.stays_out:
        return "consents" if minimum.has_consent else "stays_out"
    return "" if version >= 4 else "trains"


def describe_small_training_groups(
    folder: ProjectDir,
    program: TrainingScriptBundle,
    terms: Manifest,
    *,
    is_study: bool = False,
    model: Path | None = None,
) -> list[str]:
    """Return notices about the site's table, or none if all is well. The trial run explains an invalid table."""
    if (judged := _judge_table(folder, program, terms, model)) is None:
        return []
    findings, minimum = judged
    if minimum.has_consent:
        return [*filter(None, [findings.risk or findings.warning, _CONSENTED])]
    is_fixed = find_fit_version(program, terms, model or folder / INITIAL_MODEL_FILE) >= 4
    if is_fixed and (findings.risk or findings.loses_class) and not (is_study or minimum.stays_out):
        return [findings.risk or findings.groups, _ASKED_LATER]
    if findings.groups and terms.masked:
        return [findings.groups, _LEFT_OUT_IF_UNHIDDEN, minimum.consent_hint]
    if findings.groups:
        return [findings.groups, *([_STAYS_OUT] if minimum.stays_out else [_LEFT_OUT, minimum.consent_hint])]
    if findings.risk:
        return [findings.risk, *([_STAYS_OUT] if minimum.stays_out else [minimum.consent_hint, minimum.stay_out_hint])]
    return [*findings.omissions, *[minimum.consent_hint] * bool(findings.omissions), *filter(None, [findings.warning])]


def small_training_groups_section(
    folder: ProjectDir,
    program: TrainingScriptBundle,
    terms: Manifest,
    *,
    is_study: bool = False,
    model: Path | None = None,
) -> dict[str, list[str]]:
    """Return the review's section by its heading, or nothing for a script without the default model.

    `model` is the swarm's initial model, if the folder does not have it yet.
    """
    if not uses_default_model(program.files):
        return {}
    if (judged := _judge_table(folder, program, terms, model)) is None:
        text = (
            "This site's table could not be checked yet. The script checks its rows at each start, and logs the result."
        )
        return {SMALL_GROUPS_HEADING: [text]}
    minimum = judged[1]
    notices = describe_small_training_groups(folder, program, terms, is_study=is_study, model=model)
    lines = join_paragraphs(
        f"A group is small if it has fewer than {minimum.count:,} patients (`min_count` in `own.toml`). This section assumes "
        "the split and the columns of the drafted script. The learner checks its actual rows at each start, and stops to "
        "ask if it needs your consent. **Do not give this section to other sites.**",
        f"**This site has {'' if minimum.has_consent else 'not '}consented.**",
        "" if notices else "As far as this site can tell, it has nothing to decide and nothing to leave out.",
    )
    return {SMALL_GROUPS_HEADING: lines + [f"* {code_span(notice)}" for notice in notices]}


def _judge_table(
    folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest, model: Path | None = None
) -> tuple[_Findings, SiteMinimum] | None:
    version = find_fit_version(program, terms, model or folder / INITIAL_MODEL_FILE)
    if not version or DATA_DICTIONARY_FILE not in program.files:
        return None
    is_fixed = version >= 4
    exposure = Exposure() if _joins_late(folder, terms) and not is_fixed else find_exposure(terms.rule, terms.f)
    try:
        minimum = read_site_minimum(folder, program, terms)
        earlier_fits = count_earlier_fits(folder / PEER_HOME_DIR)
        question = _Question(minimum.count, version <= 2, exposure, terms.initial_members, is_fixed, earlier_fits)
        return _check_table(folder, program.files[DATA_DICTIONARY_FILE].decode("utf-8-sig"), question), minimum
    except (ConfigError, OSError, ValueError):
        return None


def _joins_late(folder: ProjectDir, terms: Manifest) -> bool:
    """Return whether the others may have trained without this site. Comparing the totals then reveals its sums."""
    with suppress(ConfigError):
        is_complete = terms.masked and terms.founded and len(terms.founders) >= terms.initial_members
        return is_complete and key_of(folder / PEER_HOME_DIR).address not in terms.founders
    return False


def _check_table(folder: ProjectDir, dictionary_text: str, question: _Question) -> _Findings:
    """Check the site's table, unless its files are unchanged. One approval needs the result several times."""
    require_package_extra_installed("tables", "pandas")
    from swarmp2p.ml.tabular.reader import find_site_settings

    path = find_project_table(folder)
    settings = find_site_settings(path)
    digests = tuple(_hash_file(file) for file in (path, settings) if file is not None)
    return _check_files(path, settings, dictionary_text, question, digests)


def _hash_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


@lru_cache(maxsize=1)
def _check_files(
    path: Path, settings: Path | None, dictionary_text: str, question: _Question, _digests: tuple[bytes, ...]
) -> _Findings:
    from swarmp2p.adapters.table_encoding import encode_training_table
    from swarmp2p.ml.tabular.patient_split import renumber_patients, split_patients
    from swarmp2p.ml.tabular.patient_table import read_patient_table
    from swarmp2p.ml.tabular.reader import silence_table_read_warnings

    dictionary = parse_data_dictionary_text(dictionary_text)
    if not dictionary.label:
        raise ConfigError("data.toml has no label.")
    with silence_table_read_warnings():
        rows = read_patient_table(
            path, dictionary, read_site_settings(settings, dictionary) if settings else SiteSettings()
        )
    x = rows.iloc[split_patients(renumber_patients(rows.index.to_numpy(), question.earlier_fits)).train]
    encoder, table = encode_training_table(x.drop(columns=dictionary.label), x[dictionary.label], None, x.index)
    if question.is_fixed:
        return _foresee_question(table, encoder.names, question)
    if not question.censors:
        if (
            risk := foresee_risk(table, question.minimum, question.exposure, question.sites)
        ) or not question.exposure.is_masked:
            return _Findings(risk)
        small = describe_small_groups(table, count_groups(table, question.minimum).is_small, question.minimum)
        return _Findings("", (f"{_POOLED} {small}",) if small else ())
    checked = check_training_rows(table, question.minimum)
    return _Findings(describe_censored_risk(table, checked.group.size), tuple(checked.omissions), checked.warning)


def _foresee_question(table: TrainingTable, names: Sequence[Any], settings: _Question) -> _Findings:
    """Return what a fixed fit will ask or leave out. With masks, that also depends on the totals."""
    minimum = settings.minimum
    if not settings.exposure.is_masked:
        question = ask_about_readable_sums(table, check_training_rows(table, minimum), names, minimum)
        if question is None:
            return _Findings("")
        if "without" not in question.choices:
            return _Findings(question.describe())
        return _Findings("", groups=question.describe(), loses_class=not question.has_safe_choice)
    if risk := foresee_risk(table, minimum, settings.exposure, settings.sites):
        return _Findings(risk)
    counts = count_groups(table, minimum)
    return _Findings("", groups=Question("", list_groups(table, names, counts, counts.is_small)).describe())
