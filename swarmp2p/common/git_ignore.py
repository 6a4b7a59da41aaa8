"""The `.gitignore` with which a directory of keys or tickets stays out of `git add .`."""

import os
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from swarmp2p.common.files import write_new_private_file

_SECRET_NAMES = (
    "key",
    "*.ticket",
    "relays.json",
    "roster.json",
    "access.json",
    "relay.txt",
    "*.damaged*",
    "tickets/",
    "chain/",
    "validator/",
    "outer/",
)
"""The entries of a home or a ticket directory that hold secrets, as patterns for Git."""
_OTHER_NAMES = (
    "lock", "*.lock", "*.tmp", "*.sqlite", "*.sqlite-*", "status.*", "events.jsonl", "job.txt", "purpose*",
    "swarm.toml", "swarm.names.toml", "first_model.safetensors", "residual*", "trained-*",
    "accepted.json", "device.json", "invitation.json", "manifest.json", "metrics.json", "node.json", "orders.json",
    "privacy_share.json", "reviews.json", "seats.json", "study_run.json", "table_codes.json", "codec_advice.json",
    "bytecode", "content", "evidence", "models", "output", "packages", "papers", "pretrained", "programs", "record",
    "addresses.json", "scans", "swarms", "scratch", "sites", "studies", "role.json", "line.json", "personal",
)  # fmt: skip
"""The other entries of a home. A directory with any entry that neither list has counts as the user's."""
_HEADER = "# Written by swarmp2p, to keep secrets out of Git.\n"


def keep_secrets_out_of_git(folder: Path, *extra_secrets: str) -> None:
    """Give an existing directory a `.gitignore`, unless it has one or is not writable.

    A directory that holds only files of swarmp2p ignores everything. One that is also the user's, such as the working
    directory, ignores only the secrets.

    Args:
        folder: The directory.
        extra_secrets: Patterns for secrets in `folder` that an ordinary home does not have.
    """
    path, secrets = folder / ".gitignore", dict.fromkeys((*_SECRET_NAMES, *extra_secrets))
    if os.path.lexists(path):
        return
    with suppress(OSError):
        known = [pattern.rstrip("/") for pattern in (*secrets, *_OTHER_NAMES)]
        is_shared = Path.cwd().is_relative_to(folder.resolve()) or not all(
            any(fnmatchcase(name, pattern) for pattern in known) for name in os.listdir(folder)
        )
        write_new_private_file(path, _HEADER + ("".join(f"/{name}\n" for name in secrets) if is_shared else "*\n"))
