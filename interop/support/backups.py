"""The loss of a disk, and its restore from exactly the files that the manual lists."""

import re
import shutil
from pathlib import Path

from tests.docs_support import rows


def restore_from_backup(user: Path, folder: Path, home: Path) -> None:
    """Copy the listed files, delete everything else of the `user` directory, and put the copies back.

    `folder` has the member's `swarm.toml`. It and `home` are inside `user`.
    """
    table = rows("guides/operations/run-a-node.md", "## Back up and restore")
    patterns = [name.rstrip("/") for row in table for name in re.findall("`(.+?)`", row[0])]
    assert "me/key" in patterns
    backup = user.with_name(f"{user.name}-backup")
    for pattern in patterns:
        prefix, _, rest = pattern.partition("/")
        base = {"~": user, "me": home}.get(prefix)
        for path in folder.glob(pattern) if base is None else base.glob(rest):
            copy = backup / path.relative_to(user)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copytree(path, copy, symlinks=True) if path.is_dir() else shutil.copy2(path, copy)
    shutil.rmtree(user)
    backup.rename(user)
    assert not [name for name in ("journal.sqlite", "content") if (home / name).exists()]
