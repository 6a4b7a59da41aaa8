"""Apps that create and join a swarm as real processes: the README's example, notebooks, type checks and crashes."""

import itertools
import json
import random
import re
import signal
import sys
import textwrap
import time
from contextlib import ExitStack

import nbformat
import pytest

from interop.acceptance.embedding.hosts import firewalled_sites
from interop.manual.packages_support import CHECKOUT, CONSTRAINTS, UV, done, run
from interop.support import embedded_app
from interop.support.cli_runner import LIMIT, Site
from swarmp2p import load_weights
from swarmp2p.control.terms.manifest_file import load_manifest
from tests.reader.blocks import blocks_of

(EXAMPLE,) = (block.body for block in blocks_of(CHECKOUT / "README.md") if block.language == "python")
MODEL_AND_DATA, SWARM_CODE = re.split(r"(?m)^(?=learner = )", EXAMPLE)


def async_example(library, call):
    code = SWARM_CODE.replace("with Blocking", "async with ").replace("for merged", "async for merged")
    code = textwrap.indent(code.replace("peer.run()", "await peer.run()"), "    ")
    return f"import {library}\n{MODEL_AND_DATA.replace('Blocking', '')}async def main():\n{code}\n{library}.{call}\n"


PROGRAMS = {
    "unchanged": EXAMPLE,
    "asyncio": async_example("asyncio", "run(main())"),
    "trio": async_example("trio", "run(main)"),
}


@pytest.fixture(scope="module")
def installed_python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("installed")
    python = folder / "environment/bin/python"
    done(*UV, "build", "--out-dir", folder, CHECKOUT, folder=folder)
    done(*UV, "venv", "--quiet", "--python", sys.executable, folder / "environment", folder=folder)
    (wheel,) = folder.glob("*.whl")
    options = "--quiet", "--python", python, "--constraints", CONSTRAINTS
    done(*UV, "pip", "install", *options, f"swarmp2p[demo,torch] @ {wheel}", folder=CHECKOUT)  # with its [tool.uv]
    return python


@pytest.mark.parametrize("variant", PROGRAMS)
def test_the_readme_example_trains_on_three_hosts_with_one_open_port(tmp_path, installed_python, variant):
    assert len(SWARM_CODE.splitlines()) <= 15
    with ExitStack() as stack:
        sites, _ = firewalled_sites(stack, tmp_path, "012", open_ports="0", python=installed_python)
        for site in sites.values():
            (site.folder / "digits.py").write_text(PROGRAMS[variant])
        founder = sites["0"].start("python", "digits.py", 0)
        tickets = founder.until(r"(swarm-\w+)\n(swarm-\w+)\n").groups()
        members = [
            sites[name].start("python", "digits.py", name, ticket) for name, ticket in zip("12", tickets, strict=True)
        ]
        outputs = [process.ends() for process in (founder, *members)]
    print(*outputs, sep="\n")
    results = [re.search(r"model (baf\w+), accuracy (\S+)", output).groups() for output in outputs]
    assert len({cid for cid, _ in results}) == 1
    assert min(float(accuracy) for _, accuracy in results) > 0.85


def test_a_notebook_founds_a_swarm_across_cells_and_repeats_one(tmp_path):
    start = (
        "peer = BlockingSwarmPeer.create(home='state', learner=learner, members=3, rounds=20, metric='loss').start()"
    )
    cells = [
        MODEL_AND_DATA.replace("int(sys.argv[1])", "0") + SWARM_CODE.splitlines()[0],
        start,
        "tickets = peer.ticket('south'), peer.ticket('east')",
        start,
        "import pathlib\npathlib.Path('tickets').write_text(' '.join(tickets))",
        "result = peer.run()",
        "peer.close()\npathlib.Path('result').write_text(str(result.head))",
    ]
    with ExitStack() as stack:
        sites, _ = firewalled_sites(stack, tmp_path, "012", open_ports="0")
        folder = sites["0"].folder
        nbformat.write(nbformat.v4.new_notebook(cells=[*map(nbformat.v4.new_code_cell, cells)]), folder / "a.ipynb")
        notebook = sites["0"].start(
            "python", "-c", "import nbclient, nbformat; nbclient.execute(nbformat.read('a.ipynb', 4))"
        )
        while not (folder / "tickets").exists() or not (tickets := (folder / "tickets").read_text().split()):
            assert notebook.process.poll() is None, notebook.said
            time.sleep(0.1)
        members = [
            sites[name].start("python", "-c", EXAMPLE, name, ticket) for name, ticket in zip("12", tickets, strict=True)
        ]
        notebook.ends()
        assert all(f"model {(folder / 'result').read_text()}," in member.ends() for member in members)


def test_mypy_rejects_misspelled_keywords_and_names(tmp_path):
    lines = [
        "from swarmp2p import BlockingSwarmPeer, SwarmPeer",
        "BlockingSwarmPeer.create(home='a', learner=None, members=3, listen='0.0.0.0:1').start().ticket('b', seat=False)",
        "from swarmp2p import NoSuchName",
        "BlockingSwarmPeer.open('swarm.toml', learner=None, hmoe='x')",
        "BlockingSwarmPeer.open('swarm.toml', learner=None, weight='many')",
        "BlockingSwarmPeer.create(learner=None, memebrs=3)",
        "BlockingSwarmPeer.join('ticket', learner=None, rounds=3)",
        "SwarmPeer.create(learner=None, round=3)",
        "SwarmPeer.join('ticket', learner=None, aprove=bool)",
    ]
    (tmp_path / "app.py").write_text("\n".join(lines))
    output = run(sys.executable, "-m", "mypy", tmp_path / "app.py", folder=CHECKOUT).stdout
    assert re.findall(r"app\.py:(\d+): error", output) == [*map(str, range(3, len(lines) + 1))], output


class RestartedApp:
    """An app that kills itself once, and is then started again with the same arguments."""

    def __init__(self, site, step, *arguments):
        self._start = lambda: site.start("python", embedded_app.__file__, *arguments)
        self._manifest = site.folder / "state/swarm.toml"
        site.variables["KILL_AT"] = str(step)
        self.first = self.command = self._start()
        del site.variables["KILL_AT"]
        self.swarm_at_kill = None

    def is_running(self):
        if (code := self.command.process.poll()) == -signal.SIGKILL and self.command is self.first:
            self.swarm_at_kill = self.swarm()
            self.command = self._start()
            return True
        assert not code, self.command.said
        return code is None

    def swarm(self):
        return load_manifest(self._manifest) if self._manifest.exists() else None


def finish_despite_kills(folder, founder_step, joiner_step, validators):
    """Return what the founder and the joiner printed before they were killed."""
    with ExitStack() as stack:
        options = {"members": 2, "rounds": 2, "validators": validators, "tickets": {"south": None}}
        apps = [RestartedApp(Site(stack, folder / "north"), founder_step, json.dumps(options))]
        deadline = time.monotonic() + LIMIT
        while sum(app.is_running() for app in apps):
            assert time.monotonic() < deadline, [(app.first.said, app.command.said) for app in apps]
            if len(apps) == 1 and (
                ticket := re.search(r"ticket south (\S+)\n", apps[0].first.said + apps[0].command.said)
            ):
                apps.append(RestartedApp(Site(stack, folder / "south"), joiner_step, "{}", ticket[1]))
            time.sleep(0.05)
        assert len({re.search(r"result 2 (\S+)", app.command.said)[1] for app in apps}) == 1
        swarms = [swarm for app in apps for swarm in (app.swarm_at_kill, app.swarm()) if swarm]
        assert len({(swarm.chain_id, swarm.contract, swarm.digest) for swarm in swarms}) == 1
        assert load_weights(folder / "south/state", "latest")["rounds"] == 2
        return [app.first.said for app in apps]


@pytest.mark.parametrize("validators", [False, True], ids=["embedded", "validators"])
def test_the_same_script_finishes_the_same_swarm_after_a_kill_at_each_step(tmp_path, validators):
    """A first run counts the steps. The seed decides which of the founder's and the joiner's share a run."""
    steps = [[*range(output.count("step "))] for output in finish_despite_kills(tmp_path, -1, -1, validators)]
    assert min(map(len, steps)) > 5
    random.Random(1).shuffle(steps[1])
    for number, pair in enumerate(itertools.zip_longest(*steps, fillvalue=-1)):
        outputs = finish_despite_kills(tmp_path / str(number), *pair, validators)
        print(pair, [re.findall("killed at (.{1,70})", output) for output in outputs])
        assert ["killed at" in output for output in outputs] == [step >= 0 for step in pair]
