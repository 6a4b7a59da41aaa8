"""What the default model would reveal or leave out of a site's table, and the site's answer before it signs."""

import hashlib
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from swarmp2p.adapters.site_minimum import SiteMinimum
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, PEER_HOME_DIR
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.group_counts import count_groups
from swarmp2p.ml.disclosure.questions import Question
from swarmp2p.ml.disclosure.risks import (
    ask_about_readable_sums,
    foresee_risk,
    list_groups,
)
from swarmp2p.ml.disclosure.training_rows import TrainingTable, check_training_rows
from swarmp2p.ml.tabular.data_dictionary import SiteSettings, parse_data_dictionary_text, read_site_settings
from swarmp2p.peer.training.update_exposure import find_exposure
from swarmp2p.programs.earlier_fits import count_earlier_fits
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.table_program import uses_default_model
from swarmp2p.project.reviews.approval import SMALL_GROUPS_HEADING
from swarmp2p.project.reviews.markdown import code_span, join_paragraphs
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.sandbox.site_minimum import read_site_minimum

ANSWER_DESCRIPTIONS = {
    "consents": "will train, and has consented to what its sums may reveal.",
    "stays_out": "will only evaluate, unless masks protect its patients. The model may lack its data.",
}
"""What the inviter is told about a site, by the result of `read_answer`."""
_CONSENTED = (
    "This site has consented for this script, so it sends sums from which other members may recover its patients' whole "
    "rows. To withdraw that, remove the code from send_small_groups in own.toml."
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
    exposure: Exposure
    sites: int
    earlier_fits: int


class _Findings(NamedTuple):
    """The risk on which the site must decide, and the groups that it can do without."""

    risk: str
    groups: str = ""
    loses_class: bool = False
    """Whether doing without them leaves out a class."""


def require_answer(folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest) -> None:
    """Raise `ConfigError` if masks cannot protect the site's patients, and it neither consents nor stays out.

    This is for studies, whose nodes cannot ask.
    """
    if (judged := _judge_table(folder, program, terms)) is not None:
        findings, minimum = judged
        if findings.risk and not (minimum.has_consent or minimum.stays_out):
            raise minimum.ask(findings.risk)


def read_answer(folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest) -> str:
    """Return the key in `ANSWER_DESCRIPTIONS` for the answer in the site's `own.toml`, or "" if there is none."""
    if not uses_default_model(program.files):
        return ""
    minimum = read_site_minimum(folder, program, terms)
    if minimum.has_consent or minimum.stays_out:
        return "consents" if minimum.has_consent else "stays_out"
    return ""


def describe_small_training_groups(
    folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest, *, is_study: bool = False
) -> list[str]:
    """Return notices about the site's table, or none if all is well. The trial run explains an invalid table."""
    if (judged := _judge_table(folder, program, terms)) is None:
        return []
    findings, minimum = judged
    if minimum.has_consent:
        return [*filter(None, [findings.risk, _CONSENTED])]
    if (findings.risk or findings.loses_class) and not (is_study or minimum.stays_out):
        return [findings.risk or findings.groups, _ASKED_LATER]
    if findings.groups and terms.masked:
        return [findings.groups, _LEFT_OUT_IF_UNHIDDEN, minimum.consent_hint]
    if findings.groups:
        return [findings.groups, *([_STAYS_OUT] if minimum.stays_out else [_LEFT_OUT, minimum.consent_hint])]
    if findings.risk:
        return [findings.risk, *([_STAYS_OUT] if minimum.stays_out else [minimum.consent_hint, minimum.stay_out_hint])]
    return []


def small_training_groups_section(
    folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest, *, is_study: bool = False
) -> dict[str, list[str]]:
    """Return the review's section by its heading, or nothing for a script without the default model."""
    if not uses_default_model(program.files):
        return {}
    if (judged := _judge_table(folder, program, terms)) is None:
        text = (
            "This site's table could not be checked yet. The script checks its rows at each start, and logs the result."
        )
        return {SMALL_GROUPS_HEADING: [text]}
    minimum = judged[1]
    notices = describe_small_training_groups(folder, program, terms, is_study=is_study)
    lines = join_paragraphs(
        f"A group is small if it has fewer than {minimum.count:,} patients (`min_count` in `own.toml`). This section assumes "
        "the split and the columns of the drafted script. The learner checks its actual rows at each start, and stops to "
        "ask if it needs your consent. **Do not give this section to other sites.**",
        f"**This site has {'' if minimum.has_consent else 'not '}consented.**",
        "" if notices else "As far as this site can tell, it has nothing to decide and nothing to leave out.",
    )
    return {SMALL_GROUPS_HEADING: lines + [f"* {code_span(notice)}" for notice in notices]}


def _judge_table(
    folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest
) -> tuple[_Findings, SiteMinimum] | None:
    if not uses_default_model(program.files) or DATA_DICTIONARY_FILE not in program.files:
        return None
    exposure = find_exposure(terms.rule, terms.f)
    try:
        minimum = read_site_minimum(folder, program, terms)
        earlier_fits = count_earlier_fits(folder / PEER_HOME_DIR)
        question = _Question(minimum.count, exposure, terms.initial_members, earlier_fits)
        return _check_table(folder, program.files[DATA_DICTIONARY_FILE].decode("utf-8-sig"), question), minimum
    except (ConfigError, OSError, ValueError):
        return None


def _check_table(folder: ProjectDir, dictionary_text: str, question: _Question) -> _Findings:
    """Check the site's table, unless its files are unchanged. One approval needs the result several times."""
    require_package_extra_installed("tables", "pandas")
    from swarmp2p.tables.reader import find_site_settings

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
    from swarmp2p.tables.patient_split import renumber_patients, split_patients
    from swarmp2p.tables.patient_table import read_patient_table
    from swarmp2p.tables.reader import silence_table_read_warnings

    dictionary = parse_data_dictionary_text(dictionary_text)
    if not dictionary.label:
        raise ConfigError("data.toml has no label.")
    with silence_table_read_warnings():
        rows = read_patient_table(
            path, dictionary, read_site_settings(settings, dictionary) if settings else SiteSettings()
        )
    x = rows.iloc[split_patients(renumber_patients(rows.index.to_numpy(), question.earlier_fits)).train]
    encoder, table = encode_training_table(x.drop(columns=dictionary.label), x[dictionary.label], None, x.index)
    return _foresee_question(table, encoder.names, question)


def _foresee_question(table: TrainingTable, names: Sequence[Any], settings: _Question) -> _Findings:
    """Return what the fit will ask or leave out. With masks, that also depends on the totals."""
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
