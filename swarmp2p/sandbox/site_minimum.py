"""A project's `SiteMinimum`, which comes from its `own.toml`. Stored pickles find that class in this module."""

import hashlib
import json
import os

from swarmp2p.adapters.site_minimum import SiteMinimum, require_one_answer
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME, read_site_file
from swarmp2p.programs.project_dir import DATA_DIR, ProjectDir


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
    require_one_answer(has_consent, stays_out)
    counts = [settings["min_count"] for settings in found if "min_count" in settings]
    count = max(counts, default=MIN_CLASS_SIZE_TO_DISCLOSE)
    return SiteMinimum(count, has_consent, consent_hint, stays_out=stays_out, stay_out_hint=stay_out_hint)
