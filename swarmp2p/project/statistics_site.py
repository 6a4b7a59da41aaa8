"""What a node tells the built-in analyses about its site, and the warnings that they leave for the site's operator."""

import hmac
from pathlib import Path
from typing import Any

from swarmp2p.common.home import key_of
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.project_dir import MANIFEST_FILE, RESULTS_DIR
from swarmp2p.common.statistics_program import SITE_WARNINGS_FILE
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.sandbox.untrusted_output import prefixed_script_output_lines

MAX_SITE_WARNINGS_BYTES = 1 << 16


def identify_site(runner: TrainingScriptRunner, manifest: Manifest) -> dict[str, Any]:
    """Return this site's position among a swarm's founders, its name, and a secret that reveals nothing of its key.

    Raises:
        ConfigError: If this member is not a founder.
    """
    key = key_of(runner.home)
    if key.address not in manifest.founders:
        raise ConfigError(
            "Built-in analyses are computed by the swarm's founders, but this node's key is not a founder's key.",
            "To include another site, propose a new study with it.",
        )
    index = manifest.founders.index(key.address)
    name = read_names(names_file(runner.folder / MANIFEST_FILE)).get(key.address, f"site {index + 1}")
    secret = hmac.digest(key.secret, b"swarmp2p data fingerprint " + manifest.digest, "sha256")
    return {"index": index, "name": name, "secret": secret.hex()}


def read_site_warnings(folder: Path) -> list[str]:
    """Return the warnings about this site's own data that the analyses in a project directory have left."""
    path = folder / RESULTS_DIR / SITE_WARNINGS_FILE
    if path.is_symlink() or not path.is_file():  # Any script can write to this directory.
        return []
    with path.open("rb") as file:
        text = file.read(MAX_SITE_WARNINGS_BYTES).decode(errors="replace").strip()
    return prefixed_script_output_lines(text) if text else []
