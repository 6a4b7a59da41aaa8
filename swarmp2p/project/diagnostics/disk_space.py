"""The disk space that a member needs, and the check that its home has it."""

import shutil
from contextlib import suppress
from pathlib import Path

from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.common.files import expand_user
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.auto_method.momentum import AdaptiveMomentumRule
from swarmp2p.ml.merge.apply_rules import mixes_local_weights_into_merged, parse_model_adoption_rule
from swarmp2p.ml.merge.method_tensors import uses_auto
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.project.diagnostics.check_result import CheckResult

OTHER_FILES_BYTES = 50 * 10**6
"""The disk space to allow for a node's journal, its record of the chain and the bytecode of its training script."""


def estimate_peak_disk_bytes(manifest: Manifest, *, with_auto: bool = False) -> int:
    """Return the disk space that a member of the swarm may need, without its data, packages and results."""
    try:
        rule = rule_from_id(manifest.rule)
        heads, is_plain = rule.heads, rule.wire.plain
    except ConfigError:  # A rule from another package may not be installed yet.
        heads, is_plain = 1, False
    apply_rule = (
        AdaptiveMomentumRule(manifest.sync_interval) if with_auto else parse_model_adoption_rule(manifest.apply)
    )
    models = 3  # The latest model, the best model and the model that is being merged.
    models += max(0, 2 * max(heads, apply_rule.heads) - 1)  # The predecessors of the latest and the best model.
    models += 1  # A new file that arrives before the one that it replaces is deleted.
    if not is_plain:
        models += 3  # The weights before they are encoded or masked, and two compression residuals.
    if apply_rule.heads or mixes_local_weights_into_merged(apply_rule):
        models += 2  # The local weights, and the result of mixing them with the merged model.
    models += with_auto  # The result of the drift correction.
    if manifest.program is not None:
        models += 2  # The initial model, and the copy of a model that a cluster job receives.
    update_size = manifest.update_size or manifest.size  # The manifest omits it if updates have the model's format.
    return models * manifest.size + manifest.initial_members * update_size + OTHER_FILES_BYTES


def _has_model_with_auto(home: Path) -> bool:
    saved = (path for _, path in list_saved_models(home, "latest"))
    for model in (*saved, home / INITIAL_MODEL_FILE, home.parent / INITIAL_MODEL_FILE):
        with suppress(OSError, SwarmError):
            return uses_auto(read_schema(model))
    return False


def check_disk_space(manifest: Manifest, home: Path) -> CheckResult:
    """Check that the disk that holds the peer's directory `home` has enough free space for the swarm's models and
    updates.
    """
    path = expand_user(home).absolute()
    free = shutil.disk_usage(next(ancestor for ancestor in (path, *path.parents) if ancestor.exists())).free
    needed = estimate_peak_disk_bytes(manifest, with_auto=_has_model_with_auto(path))
    message = f"{free // 10**6:,} MB free, about {needed // 10**6 + 1:,} MB needed"
    hint = "Free up disk space, or use a home directory on another disk."
    return CheckResult("disk", message, () if free > needed else (hint,))
