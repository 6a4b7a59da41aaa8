"""What the default model leaves out of a site's table, for the site's operator to read before the site signs."""

import hashlib
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.project_dir import DATA_DICTIONARY_FILE, ProjectDir
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.training_rows import check_training_rows
from swarmp2p.ml.tabular.data_dictionary import SiteSettings, parse_data_dictionary_text, read_site_settings
from swarmp2p.project.reviews.approval import SMALL_GROUPS_HEADING
from swarmp2p.project.reviews.markdown import code_span, join_paragraphs
from swarmp2p.project.reviews.privacy import uses_default_model
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.sandbox.site_minimum import SiteMinimum, read_site_minimum

_CONSENTED = (
    "This site has consented to small groups for this script, so it sends their sums, which can reveal those patients' "
    "values. To withdraw that, remove the code from `send_small_groups` in own.toml."
)


class _Findings(NamedTuple):
    """The messages of `CheckedRows`. They are cached, so they come without its rows."""

    omissions: tuple[str, ...]
    warning: str


def describe_small_training_groups(folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest) -> list[str]:
    """Return notices about the site's table, or none if nothing is left out. The trial run explains an invalid table."""
    if (judged := _judge_table(folder, program, terms)) is None:
        return []
    checked, minimum = judged
    notices = [_CONSENTED] if minimum.has_consent else [*checked.omissions]
    if checked.omissions and not minimum.has_consent:
        notices.append(minimum.consent_hint)
    return [*notices, *filter(None, [checked.warning])]


def small_training_groups_section(
    folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest
) -> dict[str, list[str]]:
    """Return the review's section by its heading, or nothing for a script without the default model."""
    if not uses_default_model(program):
        return {}
    if (judged := _judge_table(folder, program, terms)) is None:
        text = (
            "This site's table could not be checked yet. The script checks its rows at each start, and logs the result."
        )
        return {SMALL_GROUPS_HEADING: [text]}
    checked, minimum = judged
    lines = join_paragraphs(
        f"`BoostingLearner` leaves out what would describe fewer than {minimum.count:,} patients (`min_count` in "
        "`own.toml`). This section assumes the split and the columns of the drafted script. The learner checks its "
        "actual rows at each start, and logs the result. **Do not give this section to other sites.**",
        f"**{checked.warning}**" if checked.warning else "",
        "Without consent, the following applies:" if checked.omissions else "Nothing is left out of this site's table.",
    )
    lines += (f"* {code_span(omission)}" for omission in checked.omissions)
    if minimum.has_consent:
        lines += ["", f"**{_CONSENTED}**"]
    elif checked.omissions:
        lines += ["", "**This site has not consented.** With consent, its sums can reveal those patients' values."]
        lines += [code_span(minimum.consent_hint)]
    return {SMALL_GROUPS_HEADING: lines}


def _judge_table(
    folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest
) -> tuple[_Findings, SiteMinimum] | None:
    if not uses_default_model(program) or DATA_DICTIONARY_FILE not in program.files:
        return None
    try:
        minimum = read_site_minimum(folder, program, terms)
        return _check_table(folder, program.files[DATA_DICTIONARY_FILE].decode("utf-8-sig"), minimum.count), minimum
    except (ConfigError, OSError, ValueError):
        return None


def _check_table(folder: ProjectDir, dictionary_text: str, minimum: int) -> _Findings:
    """Check the site's table, unless its files are unchanged. One approval needs the result up to three times."""
    require_package_extra_installed("tables", "pandas")
    from swarmp2p.ml.tabular.reader import find_site_settings

    path = find_project_table(folder)
    settings = find_site_settings(path)
    digests = tuple(_hash_file(file) for file in (path, settings) if file is not None)
    return _check_files(path, settings, dictionary_text, minimum, digests)


def _hash_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


@lru_cache(maxsize=1)
def _check_files(
    path: Path, settings: Path | None, dictionary_text: str, minimum: int, _digests: tuple[bytes, ...]
) -> _Findings:
    from swarmp2p.adapters.table_encoding import encode_training_table
    from swarmp2p.ml.tabular.patient_split import split_patients
    from swarmp2p.ml.tabular.patient_table import read_patient_table
    from swarmp2p.ml.tabular.reader import silence_table_read_warnings

    dictionary = parse_data_dictionary_text(dictionary_text)
    if not dictionary.label:
        raise ConfigError("data.toml has no label.")
    with silence_table_read_warnings():
        rows = read_patient_table(
            path, dictionary, read_site_settings(settings, dictionary) if settings else SiteSettings()
        )
    x = rows.iloc[split_patients(rows.index).train]
    _, table = encode_training_table(x.drop(columns=dictionary.label), x[dictionary.label], None, x.index)
    checked = check_training_rows(table, minimum)
    return _Findings(tuple(checked.omissions), checked.warning)
