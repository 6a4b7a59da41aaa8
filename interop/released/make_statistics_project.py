"""Archive a site's folder after a swarm and a study of built-in analyses, as the code of a commit writes it.

python -m interop.released.make_statistics_project COMMIT
"""

import shutil
import signal
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

from interop.released.make_folders import CACHES, without_owner
from interop.released.make_studies import NEUTRAL_HOME, replace_paths
from interop.support.namespaces import ROOT
from interop.support.study_sites import Consortium, Hospital
from tests.statistics.model_sites import simulate_patients
from tests.statistics.programs import COHORT, COLUMNS, DICTIONARY, REGRESSION, SURVIVAL
from tools.revisions import checkout

ARCHIVES = Path(__file__).parent / "statistics_projects"
NAMES = ("north", "south", "west")


def write_table(site: Hospital, path: Path) -> Path:
    table = simulate_patients().round(1)
    table.loc[:24, "age"] = None
    table.loc[table.site == NAMES.index(site.name), COLUMNS].to_csv(path, index=False)
    return path


def prepare(site: Hospital) -> None:
    if site.name == NAMES[0]:
        (site.folder / "program/data.toml").write_text(DICTIONARY)
        (site.folder / "program/analysis.toml").write_text(f'{COHORT}{REGRESSION}{SURVIVAL}groups = "stage"\n')
    else:
        write_table(site, site.folder / "data/patients.csv")


def analyze(consortium: Consortium) -> None:
    north, south, west = consortium.sites
    table = write_table(north, north.folder / "patients.csv")
    consortium.found_and_serve("--for", "statistics", "--data", table, rounds=20, prepare=prepare)
    consortium.propose(north, "again", rounds=200)
    consortium.approve("again", [south, west])
    consortium.wait_for_results("again", consortium.sites)
    for site in consortium.sites:
        site.service.process.terminate()
        site.service.ends()
    south("report", "--offline")


def main(commit: str) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The nodes of a background job would ignore Ctrl-C.
    with tempfile.TemporaryDirectory() as temporary, checkout(commit) as code:
        with ExitStack() as stack:
            consortium = Consortium(stack, Path(temporary), NAMES, namespaces=False)
            for site in consortium.sites:
                site.variables["PYTHONPATH"] = str(code)
                assert str(code) in site("python", "-c", "import swarmp2p; print(swarmp2p.__file__)")
            analyze(consortium)
        folder = Path(temporary, "south/heart")
        for cache in (path for name in CACHES for path in [*folder.rglob(f"me/{name}")]):
            shutil.rmtree(cache)
        paths = {temporary: NEUTRAL_HOME, str(code): "/opt/swarmp2p", sys.prefix: "/opt/venv", sys.base_prefix: "/usr"}
        paths = {path: neutral for path, neutral in (paths | {str(ROOT): "/opt/swarmp2p"}).items() if path != neutral}
        replace_paths(folder, paths)
        for file in filter(Path.is_file, folder.rglob("*")):
            assert not any(path.encode() in file.read_bytes() for path in paths), f"{file} has a path of this machine"
        ARCHIVES.mkdir(exist_ok=True)
        with tarfile.open(ARCHIVES / f"{commit}.tar.xz", "w:xz") as archive:
            archive.add(folder, "south/heart", filter=without_owner)


if __name__ == "__main__":
    main(sys.argv[1])
