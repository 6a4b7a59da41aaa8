"""The files `analysis.toml` and `data.toml` of a program. Reading them needs neither pandas nor SciPy."""

import difflib
import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Self, get_args

from pydantic import BaseModel, ValidationError

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE
from swarmp2p.common.files import parse_toml
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, parse_data_dictionary
from swarmp2p.programs.statistics_program import ANALYSIS_FILE
from swarmp2p.statistics.analyses.settings import AnalysisSettings, NamedRegression

FORMAT_VERSION = 3
SECTIONS = ("cohort", "regression", "survival")
"""The tables of `analysis.toml` that each request one analysis."""
_DOCUMENTATION_HINT = "See docs/guides/results/statistics.md for all settings."
_VERSION_PATTERN = re.compile(r"""(?m)^[ \t]*["']?version["']?[ \t]*=[^\r\n]*""")
_SYNTAX_HINT = "Fix the syntax error in that line."


@dataclass(frozen=True, slots=True)
class AnalysisFiles:
    """The texts of `analysis.toml` and `data.toml`, with their parsed contents. Create it with `parse` or `read`."""

    analysis_text: str
    dictionary_text: str
    settings: AnalysisSettings
    dictionary: DataDictionary

    @classmethod
    def parse(cls, analysis_text: str, dictionary_text: str) -> Self:
        """Parse the texts of the two files.

        Raises:
            ConfigError: If a file is invalid, or requests no analysis. The error names the key.
        """
        content = parse_toml(dictionary_text, DATA_DICTIONARY_FILE, _SYNTAX_HINT)
        dictionary = parse_data_dictionary(content, Path(DATA_DICTIONARY_FILE))
        settings = _parse_settings(analysis_text)
        if settings.repeated_patients != "refuse" and not dictionary.patient_id:
            raise ConfigError(
                f"{ANALYSIS_FILE} sets `repeated_patients`, but {DATA_DICTIONARY_FILE} names no patient identifier.",
                f'Add patientId = "COLUMN" at the top of {DATA_DICTIONARY_FILE}.',
            )
        return cls(analysis_text, dictionary_text, settings, dictionary)

    @classmethod
    def from_program(cls, files: Mapping[str, bytes]) -> Self:
        """Parse the two files among a program's `files`. Raise `ConfigError` if one is missing or invalid."""
        texts = []
        for name in (ANALYSIS_FILE, DATA_DICTIONARY_FILE):
            try:
                texts.append(files[name].decode("utf-8-sig"))
            except KeyError:
                raise ConfigError(f"The program has no {name}.", _DOCUMENTATION_HINT) from None
            except UnicodeError:
                raise ConfigError(f"{name} is not a UTF-8 text file.", "Save it with UTF-8 encoding.") from None
        return cls.parse(*texts)

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the two files from a program's directory. Raise `ConfigError` if one is missing or invalid."""
        paths = (Path(directory, name) for name in (ANALYSIS_FILE, DATA_DICTIONARY_FILE))
        return cls.from_program({path.name: path.read_bytes() for path in paths if path.is_file()})

    def with_version(self) -> Self:
        """Return the files with the current `version`. A new analysis states it, because a stored one may have none."""
        stated = parse_toml(self.analysis_text, ANALYSIS_FILE, _SYNTAX_HINT).get("version")
        if stated == FORMAT_VERSION:
            return self
        line = f"version = {FORMAT_VERSION}"
        text = f"{line}\n{self.analysis_text}" if stated is None else _VERSION_PATTERN.sub(line, self.analysis_text, 1)
        return self.parse(text, self.dictionary_text)

    def consent_code(self, sites: int, study_sites: Sequence[str]) -> str:
        """Return the hash with which a site consents to sending these analyses' small groups to these sites.

        Args:
            sites: The number of sites.
            study_sites: The sites' IDs in a study. A project's own swarm has none, because its review precedes its keys.
        """
        subject = [self.analysis_text, self.dictionary_text, sites, sorted(study_sites)]
        return hashlib.sha256(json.dumps(subject).encode()).hexdigest()[:32]

    @property
    def sections(self) -> list[str]:
        """The names of the requested analyses."""
        return [name for name in SECTIONS if getattr(self.settings, name) is not None]


def _parse_settings(text: str) -> AnalysisSettings:
    content = parse_toml(text, ANALYSIS_FILE, _SYNTAX_HINT)
    if type(content.get("version", 1)) is str:
        raise ConfigError(f"`version` in {ANALYSIS_FILE} is text.", "Write the number without quotation marks.")
    if content.get("version", 1) not in range(1, FORMAT_VERSION + 1):
        raise ConfigError(
            f"{ANALYSIS_FILE} has the unsupported format version {content['version']!r:.20}.",
            "Install the release of swarmp2p that its author uses.",
        )
    try:
        settings = AnalysisSettings.model_validate(content)
    except ValidationError as error:
        raise _explain_invalid_settings(error) from None
    needs_version_3 = (
        settings.complete_cases or settings.exact_counts or (settings.survival and settings.survival.times)
    )
    if needs_version_3 and settings.version < 3:
        settings = settings.model_copy(update={"version": 3})
    if all(getattr(settings, name) is None for name in SECTIONS):
        raise ConfigError(
            f"{ANALYSIS_FILE} requests no analysis.", "Add at least one of [cohort], [regression] and [survival]."
        )
    if settings.regression and not (settings.regression.has_model or settings.regression.models):
        raise ConfigError(
            f"{ANALYSIS_FILE} has no model under [regression].", "Set `formula`, `predictors` or `models`."
        )
    for name, table in (("regression", settings.regression), ("survival", settings.survival)):
        if table and table.predictors and table.formula:
            raise ConfigError(
                f"{ANALYSIS_FILE} has both `predictors` and `formula` under [{name}].", "Remove one of them."
            )
    return settings


def _explain_invalid_settings(error: ValidationError) -> ConfigError:
    # A misspelled key also makes a required key appear to be missing, so it is reported first.
    first = min(error.errors(), key=lambda item: item["type"] != "extra_forbidden")
    location = takewhile(lambda part: isinstance(part, str), first["loc"])
    *tables, key = (escape_to_single_line(str(part))[:80] for part in location)
    if tables == ["complete_cases"]:
        return ConfigError(f"Invalid value for `complete_cases` in {ANALYSIS_FILE}.", "Use true or a list of columns.")
    if key == "[key]":
        return ConfigError(
            f"{ANALYSIS_FILE} has the invalid model name {tables[-1]!r}.",
            "Use up to 30 lowercase letters, digits and underscores, beginning with a letter.",
        )
    setting = f"`{key}`" + (f" under [{'.'.join(tables)}]" if tables else "")
    if first["type"] == "extra_forbidden":
        model: type[BaseModel] = AnalysisSettings
        if tables:
            model = NamedRegression if tables[1:] else get_args(model.model_fields[tables[0]].annotation)[0]
        similar = difflib.get_close_matches(key, model.model_fields, n=1)
        hint = f"Did you mean `{similar[0]}`?" if similar else f"Valid keys: {', '.join(model.model_fields)}."
        if key in AnalysisSettings.model_fields:
            hint = "Move it to the top of the file, above the first [table]."
        return ConfigError(f"{ANALYSIS_FILE} has the unknown key {setting}.", hint)
    if first["type"] == "missing":
        return ConfigError(f"{ANALYSIS_FILE} lacks the required key {setting}.", _DOCUMENTATION_HINT)
    expected = first["msg"].replace("Input", "The value", 1).replace("Tuple", "The list").replace("tuple", "list")
    return ConfigError(
        f"Invalid value for {setting} in {ANALYSIS_FILE}: {first['input']!r:.60}.", f"{expected}. {_DOCUMENTATION_HINT}"
    )
