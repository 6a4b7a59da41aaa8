"""Finish an archived swarm with the code that wrote it, and archive the result with the models that this code loads.

python -m interop.released.make_finished KIND COMMIT, where KIND is the directory of the unfinished archive.
"""

import signal
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from interop.released import make_nested
from interop.released.make_hosted import (
    APP_MEMBERS,
    DEFAULT_APP,
    FLEET,
    OPEN_PORTS,
    SEATS,
    start_apps,
    start_device,
    start_fleet,
    start_site,
)
from interop.released.make_studies import extract_archive, write_archive
from interop.support.cli_runner import Command, Site, use_code, wait_until
from interop.support.namespaces import Namespace, require_tools
from interop.support.study_sites import Consortium, Hospital
from interop.support.validator_sites import NAMES
from tools.revisions import checkout, run_script

RELEASED = Path(__file__).parent
ARCHIVES = RELEASED / "finished"
MODELS_DIR = "models"
"""The directory of an archive with each home's `latest.safetensors` and `best.safetensors`, under the home's path."""
SAVE_MODELS = """
import sys
from safetensors.numpy import save_file
from swarmp2p import load_weights

home, folder = sys.stdin.read().splitlines()
for which in ("latest", "best"):
    save_file(dict(load_weights(home, which, framework="numpy")), f"{folder}/{which}.safetensors")
"""


def find_homes(disks: Path) -> Iterator[Path]:
    """Yield the homes that have saved a model, relative to `disks`."""
    for record in sorted(disks.glob("**/models/swarm.json")):
        yield record.parents[1].relative_to(disks)


def open_sites(
    stack: ExitStack, disks: Path, code: Path, names: Sequence[str], open_ports: Collection[str] = ()
) -> list[Hospital]:
    sites = Consortium(stack, disks, names, open_ports, namespaces=True).sites
    for site in sites:
        use_code(site, code)
    return sites


def stop(commands: Sequence[Command]) -> None:
    """End the commands that still run, such as those that host a chain."""
    for command in reversed(commands):
        command.process.send_signal(signal.SIGINT)
        command.process.wait()


def finish_apps(stack: ExitStack, disks: Path, code: Path, *, api: str) -> None:
    for command in start_apps(open_sites(stack, disks, code, APP_MEMBERS), "--api", api, script=DEFAULT_APP):
        command.ends()


def finish_fleet(stack: ExitStack, disks: Path, code: Path) -> None:
    founder, press, lathe, _ = open_sites(stack, disks, code, FLEET)
    node = start_fleet(founder, *SEATS)
    devices = [start_device(press), start_device(lathe)]
    for device in devices:
        device.until("exported path")
    node.until("Saved the best model")
    stop([node, *devices])


def finish_projects(sites: Sequence[Site], start: Callable[[Site], Command]) -> None:
    models = [site.cd("heart") / "best_model.safetensors" for site in sites]
    for model in models:
        model.unlink(missing_ok=True)
    commands = [start(site) for site in sites]

    def have_saved() -> bool:
        assert not any(command.process.poll() for command in commands)
        return all(model.exists() for model in models)

    wait_until(have_saved, lambda: "\n".join(command.said for command in commands))
    stop(commands)


def finish_consortium(stack: ExitStack, disks: Path, code: Path) -> None:
    finish_projects(open_sites(stack, disks, code, NAMES, OPEN_PORTS), start_site)


def finish_table_fit(stack: ExitStack, disks: Path, code: Path) -> None:
    require_tools()
    host = stack.enter_context(Namespace())
    sites = [Site(stack, disks / name, within=host.within) for name in ("founder", "partner", "small")]
    for site in sites:
        use_code(site, code)
    finish_projects(sites, lambda site: site.start("run"))


def finish_nested(stack: ExitStack, disks: Path, code: Path) -> None:
    site, chain = make_nested.start_chain(stack, disks, code)
    for member in make_nested.start_members(site):
        member.ends()
    stop([chain])


FINISHERS: dict[str, Callable[[ExitStack, Path, Path], None]] = {
    "learner_apps": partial(finish_apps, api="learner"),
    "callback_apps": partial(finish_apps, api="callback"),
    "wide_apps": partial(finish_apps, api="wide"),
    "paced_fleets": finish_fleet,
    "consortia": finish_consortium,
    "masked_table_projects": finish_table_fit,
    "nested": finish_nested,
}


def main(kind: str, commit: str) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The nodes of a background job would ignore Ctrl-C.
    with tempfile.TemporaryDirectory() as temporary, checkout(commit) as code:
        disks, script = Path(temporary, "disks"), Path(temporary, "save_models.py")
        extract_archive(RELEASED / kind / f"{commit}.tar.xz", disks)
        names = sorted(path.name for path in disks.iterdir())
        with ExitStack() as stack:
            FINISHERS[kind](stack, disks, code)
        script.write_text(SAVE_MODELS)
        for home in [*find_homes(disks)]:
            (disks / MODELS_DIR / home).mkdir(parents=True)
            run_script(script, code, f"{disks / home}\n{disks / MODELS_DIR / home}")
        write_archive(ARCHIVES / f"{kind}-{commit}.tar.xz", disks, [*names, MODELS_DIR], code)


if __name__ == "__main__":
    main(*sys.argv[1:])
