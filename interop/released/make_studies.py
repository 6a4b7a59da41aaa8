"""Archive two sites' folders with a finished study and a pending proposal, as the checked-out commit writes them.

python -m interop.released.make_studies
"""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from interop.released.make_folders import CACHES, without_owner
from interop.support.namespaces import ROOT
from interop.support.study_sites import Consortium

NAMES = ("north", "south")
NEUTRAL_HOME = "/home"
"""The directory that stands for the parent of the sites' folders wherever a file names it."""


def replace_paths(disks: Path, paths: dict[str, str]) -> None:
    """Replace each key of `paths` with its value in all text files and symbolic links."""
    for file in [*disks.rglob("*")]:
        # A numbered log belongs to a validator's database.
        is_text = file.suffix in (".md", ".json", ".jsonl") or (file.suffix == ".log" and not file.stem.isdigit())
        if file.is_symlink() or (file.is_file() and is_text):
            original = text = str(file.readlink()) if file.is_symlink() else file.read_text()
            for path, replacement in paths.items():
                text = text.replace(path, replacement)
            if text != original and file.is_symlink():
                file.unlink()
                file.symlink_to(text)
            elif text != original:
                file.write_text(text)


def write_archive(target: Path, disks: Path, names: Iterable[str], code: Path = ROOT) -> None:
    """Archive the entries `names` of `disks`, without caches and without paths of this machine."""
    for cache in (path for name in CACHES for path in [*disks.rglob(f"me/{name}")]):
        shutil.rmtree(cache)
    for cache in [*disks.rglob("__pycache__")]:
        shutil.rmtree(cache)
    paths = {str(disks): NEUTRAL_HOME, sys.prefix: "/opt/venv", sys.base_prefix: "/usr"}
    paths |= dict.fromkeys([str(code), str(ROOT)], "/opt/swarmp2p")
    paths = {path: neutral for path, neutral in paths.items() if path != neutral}
    replace_paths(disks, paths)
    for file in (file for file in disks.rglob("*") if file.is_file()):
        assert not [path for path in paths if path.encode() in file.read_bytes()], f"{file} has a path of this machine"
    target.parent.mkdir(exist_ok=True)
    with tarfile.open(target, "w:xz") as archive:
        for name in names:
            archive.add(disks / name, name, filter=without_owner)
    print(target)


def extract_archive(path: Path, disks: Path) -> None:
    """Undo `write_archive`."""
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # The runs have absolute links to their data.
        archive.extractall(disks)
    replace_paths(disks, {f"{NEUTRAL_HOME}/{site.name}": str(site) for site in disks.iterdir()})


def main() -> None:
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True).strip()
    with tempfile.TemporaryDirectory() as temporary:
        disks = Path(temporary)
        with ExitStack() as stack:
            consortium = Consortium(stack, disks, NAMES, namespaces=True)
            north, south = consortium.sites
            consortium.found_and_serve()
            consortium.propose(south, "finished", study="[grid]\nfold = [0, 1]\n")
            consortium.approve("finished", [north])
            consortium.wait_for_results("finished", consortium.sites)
            consortium.propose(north, "pending", study="expires = 2046-01-01\n")
            consortium.wait(lambda: "proposes the study pending." in south.service.said)
            for site in consortium.sites:
                site.service.process.terminate()
                site.service.ends()
            (disks / "report.json").write_text(north.inside("studies/finished")("report", "--json"))
        target = Path(__file__).parent / "studies" / f"{commit}.tar.xz"
        write_archive(target, disks, [*(f"{name}/heart" for name in NAMES), "report.json"])


if __name__ == "__main__":
    main()
