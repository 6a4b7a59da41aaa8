"""The number of patients that a site requires behind each sum of training, and its consent to fewer."""

import hashlib
import json
import os
from dataclasses import dataclass

from swarmp2p.common.project_dir import DATA_DIR, TRAINING_SCRIPT_DIR, ProjectDir
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME, read_site_file
from swarmp2p.sandbox.script_api import get_script_context


@dataclass(frozen=True, slots=True)
class SiteMinimum:
    """A site's minimum count, and whether it has consented to smaller groups.

    Attributes:
        consent_hint: A sentence that says how to consent.
        is_simulated: Whether the site is a part of one table, which is too small to stand for a real site.
        is_predicting: Whether the script only predicts, so that nothing is sent.
    """

    count: int
    has_consent: bool
    consent_hint: str
    is_simulated: bool = False
    is_predicting: bool = False

    @property
    def required(self) -> int:
        """The number of patients that each sum needs."""
        return 1 if self.has_consent or self.is_simulated else self.count


def read_site_minimum(folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest) -> SiteMinimum:
    """Read a project's `own.toml`. Consent is bound to the script, the purpose and the use of secure aggregation.

    Raises:
        ConfigError: If the file is invalid.
    """
    own = folder / DATA_DIR / SITE_SETTINGS_FILENAME
    files = [own, *(table.resolve().with_name(SITE_SETTINGS_FILENAME) for table in folder.own_data)]
    found = [read_site_file(file).settings for file in dict.fromkeys(files) if file.is_file()]
    consents = [str(code) for settings in found for code in settings.get("send_small_groups", ())]
    code = hashlib.sha256(json.dumps([program.digest.hex(), terms.purpose, terms.masked]).encode()).hexdigest()[:32]
    line = f"send_small_groups = {json.dumps([*dict.fromkeys([*consents, code])])}"
    file = next((file for file in files if file.is_file()), own)
    counts = [settings["min_count"] for settings in found if "min_count" in settings]
    return SiteMinimum(
        max(counts, default=MIN_CLASS_SIZE_TO_DISCLOSE),
        code in consents,
        f"To send everything instead, put this line at the top of {os.path.relpath(file, folder.path)}: {line}",
    )


def find_site_minimum(send_small_groups: bool) -> SiteMinimum:
    """Return this process's minimum. A project's script has another author, so only `own.toml` can consent there."""
    if (context := get_script_context()) is None:
        hint = "To send everything instead, pass send_small_groups=True."
        return SiteMinimum(MIN_CLASS_SIZE_TO_DISCLOSE, send_small_groups, hint)
    program = TrainingScriptBundle.read(context.folder / TRAINING_SCRIPT_DIR)
    own = read_site_minimum(context.folder, program, context.terms)
    settings = context.peer_settings
    return SiteMinimum(own.count, own.has_consent, own.consent_hint, bool(settings.get("part")), "new_rows" in settings)
