"""Write `folders/COMMIT.tar.xz` with the code of a commit: `python -m interop.released.make_folders COMMIT`.

The archive holds the folders of a founder and a partner that were stopped during training. README.md describes it.
"""

import json
import os
import shutil
import signal
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from interop.support.cli_runner import Site, edit, tickets_of
from interop.support.namespaces import ROOT, Namespace, require_tools
from tools.revisions import checkout

TELL = ("--tell", "table", "--lend")
FIRST_ROUNDS, MORE_ROUNDS = 2, 8
CACHES = ("bytecode", "packages", "scratch")
"""Directories in a home that a node makes again, and that hold paths of the machine."""


def write_script(folder: Path) -> None:
    """Make the template train slowly enough to be stopped in a round."""
    script = folder / "program" / "train.py"
    edit(script, "import numpy as np\n", "import time\n\nimport numpy as np\n")
    edit(script, "        callback.on_batch_end()", "        time.sleep(0.03)\n        callback.on_batch_end()")
    edit(folder / "draft.toml", "max_rounds = 20", f"max_rounds = {FIRST_ROUNDS}")


def train(founder: Site, partner: Site, mail: Path) -> None:
    """Found a swarm, train to its end so that statements include the lent models, reopen it, and stop it during training."""
    founder("new", "heart", "--for", "numpy")
    write_script(founder.cd("heart"))
    opening = founder.start("open", "south", "--listen", "127.0.0.1:4001")
    partner("accept", *tickets_of(opening, "south"), "--yes")
    partner.cd("heart")
    opening.interrupt()
    node = founder.start("run", *TELL)
    partner("run", *TELL)
    node.until("The best model is in|Saved the best model to")  # The wording depends on the commit.

    founder("vote", "reopen", f"+{MORE_ROUNDS}", "--out", mail / "reopen.json")
    partner("vote", "sign", "swarm.toml", mail / "reopen.json")
    partner("vote", "send", "swarm.toml", mail / "reopen.json")
    (mail / "ticket.txt").write_text(founder.start("invite", "--ticket", "west").until(r"accept (\S+)\n")[1])
    partners_node = partner.start("run", *TELL)
    partners_node.until(rf"round number {FIRST_ROUNDS + 2} ")
    partners_node.kill()
    (mail / "status.json").write_text(founder("status", "--json"))
    (mail / "sites.json").write_text(partner("sites", "--json"))
    node.interrupt()
    assert FIRST_ROUNDS < json.loads((mail / "status.json").read_text())["merged_rounds"] < FIRST_ROUNDS + MORE_ROUNDS
    (mail / "time.txt").write_text(str(int(time.time())))


def remove_paths(disks: Path, paths: dict[str, str]) -> None:
    """Delete caches, make links to data relative, and replace the machine's `paths` in reviews, notes and logs."""
    for folder in disks.glob("*/heart"):
        for name in CACHES:
            shutil.rmtree(folder / "me" / name, ignore_errors=True)
        for link in filter(Path.is_symlink, [*folder.glob("data/*")]):
            target = os.path.relpath(link.resolve(), link.parent)
            link.unlink()
            link.symlink_to(target)
        for file in (*folder.glob("**/REVIEW.md"), *folder.glob("me/*.json"), *folder.glob("me/*.jsonl")):
            text = file.read_text()
            for path, neutral in paths.items():
                text = text.replace(path, neutral)
            file.write_text(text)
    for file in disks.rglob("*"):
        content = str(file.readlink()).encode() if file.is_symlink() else file.read_bytes() if file.is_file() else b""
        assert not [path for path in paths if path.encode() in content], f"{file} has a path of this machine"


def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def write_archive(
    commit: str, archives: Path, run: Callable[[Site, Site, Path], None], patterns: Sequence[str]
) -> None:
    """Call `run` for a founder and a partner that use the code of `commit`, and archive the paths that match `patterns`."""
    require_tools()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The nodes of a background job would ignore Ctrl-C.
    with tempfile.TemporaryDirectory() as temporary, checkout(commit) as code:
        disks = Path(temporary, "disks")
        (disks / "mail").mkdir(parents=True)
        with Namespace() as host, ExitStack() as stack:
            founder, partner = (Site(stack, disks / name, within=host.within) for name in ("founder", "partner"))
            for site in (founder, partner):
                site.variables["PYTHONPATH"] = str(code)
            assert str(code) in founder("python", "-c", "import swarmp2p; print(swarmp2p.__file__)")
            run(founder, partner, disks / "mail")
        paths = {str(disks): "/home", str(code): "/opt/swarmp2p", sys.prefix: "/opt/venv", sys.base_prefix: "/usr"}
        paths |= {str(ROOT): "/opt/swarmp2p", temporary: "/tmp"}
        remove_paths(disks, {path: neutral for path, neutral in paths.items() if path != neutral})
        archives.mkdir(exist_ok=True)
        target = archives / f"{commit}.tar.xz"
        with tarfile.open(target, "w:xz") as archive:
            for path in sorted(path for pattern in patterns for path in disks.glob(pattern)):
                archive.add(path, path.relative_to(disks), filter=without_owner)
    print(target)


if __name__ == "__main__":
    write_archive(sys.argv[1], Path(__file__).parent / "folders", train, ("*/heart", "mail"))
