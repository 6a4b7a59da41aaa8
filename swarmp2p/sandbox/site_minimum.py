"""The number of patients that a site requires behind each sum of training, and its consent to fewer."""

import hashlib
import json
import os
from dataclasses import dataclass, replace

from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME, read_site_file
from swarmp2p.programs.project_dir import DATA_DIR, ProjectDir
from swarmp2p.sandbox.script_api import get_script_context


@dataclass(frozen=True, slots=True)
class SiteMinimum:
    """A site's minimum count, and whether it has consented to smaller groups.

    Attributes:
        consent_hint: A sentence that says how to consent.
        is_simulated: Whether the site is a part of one table, which is too small to stand for a real site.
        is_predicting: Whether the script only predicts, so that nothing is sent.
        stays_out: Whether the site only evaluates wherever it would have to consent.
        stay_out_hint: A sentence that says how to stay out.
    """

    count: int
    has_consent: bool
    consent_hint: str
    is_simulated: bool = False
    is_predicting: bool = False
    stays_out: bool = False
    stay_out_hint: str = "To stay out and only evaluate, pass stay_out=True."

    @property
    def required(self) -> int:
        """The number of patients that each sum needs."""
        return 1 if self.has_consent or self.is_simulated else self.count

    def ask(self, risk: str, *, may_stay_out: bool = True) -> ConfigError:
        """Return the error that asks the site's operator to decide on a `risk`."""
        hints = [self.consent_hint, *[self.stay_out_hint] * may_stay_out, "Then start again."]
        return ConfigError(f"This site sends no sums until you decide. {risk}", "\n".join(hints))


def read_site_minimum(folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest) -> SiteMinimum:
    """Read a project's `own.toml`. Consent is bound to the script, the purpose and the use of secure aggregation.

    Raises:
        ConfigError: If the file is invalid.
    """
    own = folder / DATA_DIR / SITE_SETTINGS_FILENAME
    files = [own, *(table.resolve().with_name(SITE_SETTINGS_FILENAME) for table in folder.own_data)]
    found = [read_site_file(file).settings for file in dict.fromkeys(files) if file.is_file()]
    code = hashlib.sha256(json.dumps([program.digest.hex(), terms.purpose, terms.masked]).encode()).hexdigest()[:32]
    file = os.path.relpath(next((file for file in files if file.is_file()), own), folder.path)

    def read_answer(key: str, action: str) -> tuple[bool, str]:
        codes = [str(each) for settings in found for each in settings.get(key, ())]
        line = f"{key} = {json.dumps([*dict.fromkeys([*codes, code])])}"
        return code in codes, f"To {action}, put this line at the top of the project folder's {file}: {line}"

    has_consent, consent_hint = read_answer("send_small_groups", "consent to sending everything")
    stays_out, stay_out_hint = read_answer("stay_out", "stay out and only evaluate")
    _require_one_answer(has_consent, stays_out)
    counts = [settings["min_count"] for settings in found if "min_count" in settings]
    count = max(counts, default=MIN_CLASS_SIZE_TO_DISCLOSE)
    return SiteMinimum(count, has_consent, consent_hint, stays_out=stays_out, stay_out_hint=stay_out_hint)


def find_site_minimum(send_small_groups: bool, stay_out: bool = False) -> SiteMinimum:
    """Return this process's minimum. A project's script has another author, so only `own.toml` can answer there."""
    if (context := get_script_context()) is None:
        _require_one_answer(send_small_groups, stay_out)
        hint = "To consent to sending everything, pass send_small_groups=True."
        return SiteMinimum(MIN_CLASS_SIZE_TO_DISCLOSE, send_small_groups, hint, stays_out=stay_out)
    program = TrainingScriptBundle.read(context.folder / TRAINING_SCRIPT_DIR)
    own = read_site_minimum(context.folder, program, context.terms)
    settings = context.peer_settings
    return replace(own, is_simulated=bool(settings.get("part")), is_predicting="new_rows" in settings)


def _require_one_answer(has_consent: bool, stays_out: bool) -> None:
    if has_consent and stays_out:
        raise ConfigError("This site has set both `send_small_groups` and `stay_out` for this training.", "Remove one.")
