"""Terminals in the environment that has Flower and NVIDIA FLARE, and a real swarm that loses a member for a while."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

from interop.support.cli_runner import Site, edit, tickets_of
from interop.support.namespaces import Namespace, require_tools

ROOT = Path(__file__).parents[3]
PYTHON = ROOT / ".tools/migration/bin/python"
APPS = Path(__file__).with_name("apps")
TOLERANCE = 1e-6
FINISHED = r"Saved the best model to best_model\.safetensors"


@contextmanager
def offline_host() -> Iterator[Callable[[Path], Site]]:
    """Yield a function that opens a terminal in a directory, on a host that has only a loopback interface."""
    require_tools()
    with ExitStack() as stack:
        host = stack.enter_context(Namespace())
        assert not host("ip route show").strip()

        def open_terminal(directory: Path) -> Site:
            site = Site(stack, directory, PYTHON, host.within)
            site.variables.pop("PYTHONDONTWRITEBYTECODE", None)  # Each command would compile the frameworks again.
            site.variables |= {"OMP_NUM_THREADS": "1", "FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
            return site

        yield open_terminal


def assert_same_model(actual: Mapping[str, np.ndarray], expected: Mapping[str, np.ndarray]) -> None:
    assert actual.keys() == expected.keys()
    difference = max(float(np.abs(actual[name] - expected[name]).max()) for name in expected)
    print(f"largest difference: {difference:.1e}")
    assert difference <= TOLERANCE


def train_with_a_killed_member(founder: Site, partners: list[Site], node_configs: list[str]) -> None:
    """Train the founder's project in a real swarm in which every round waits for all members.

    The last partner is killed twice: while it trains in round 2, and as soon as that round is merged.
    """
    draft, everyone = founder.folder / "draft.toml", [founder, *partners]
    edit(draft, "Say here what the members train together", "Testing")
    edit(draft, "sync_interval = 1,", f"sync_interval = 1, min_updates = {len(everyone)},")
    names = [f"partner{number}" for number in range(len(partners))]
    (founder.folder / "data/node_config.toml").write_text(node_configs[0])
    opened = founder.start("open", *names, "--announce", "127.0.0.1:4001")
    tickets = tickets_of(opened, *names)
    accepting = [
        partner.start("accept", ticket, given="y\n") for partner, ticket in zip(partners, tickets, strict=True)
    ]
    for partner, command, node_config in zip(partners, accepting, node_configs[1:], strict=True):
        command.ends()
        (partner.cd(founder.folder.name) / "data/node_config.toml").write_text(node_config)
    victim = partners[-1]
    (victim.folder / "results").mkdir(exist_ok=True)
    (victim.folder / "results/pause-in-round-2").touch()
    running = [partner.start("run") for partner in partners]
    running[-1].until("The client waits to be killed")
    running[-1].kill()
    running[-1] = victim.start("run")
    running[-1].until(r"round number 2 merged")
    running[-1].kill()
    running[-1] = victim.start("run")
    for command in running:
        assert "Traceback" not in command.ends()
    opened.until(FINISHED)
    assert re.findall(r"included (\d+)", opened.said) == [str(len(everyone))] * 4
    opened.interrupt()
