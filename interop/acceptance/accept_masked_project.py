"""Projects and studies with default settings, whose sites are real processes with sandboxed scripts, train under masks."""

import re
import zlib
from contextlib import ExitStack
from hashlib import sha256

import numpy as np
import pytest
from safetensors.numpy import load

from interop.support.cli_runner import Site, edit, run_in_process, tickets_of, wait_until
from interop.support.study_sites import Consortium
from swarmp2p.common.file_names import CONTINUATION_PROPOSAL_FILE
from swarmp2p.common.home import key_of
from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.ml.merge.masked_grid import FRACTION_SUFFIX
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.programs.study_run import RoundLog
from swarmp2p.studies.results.run_folder import RunFolder

pytestmark = pytest.mark.needs("sandbox")

ROUNDS = 20
BIAS_BYTES = 12
HOLD = """\
import time
from pathlib import Path


def wait_while_held():
    while Path("data/hold").exists():
        Path("results/held").touch()
        time.sleep(0.1)

"""
RECORD_WEIGHTS = """\
            with open("results/trained", "ab") as trained:
                trained.write(model[2].bias.detach().numpy().tobytes())
"""


class Project(ExitStack):
    """The sites of a new project. The first is the founder, and holds up the rounds while a test changes something."""

    def __init__(self, folder, names, template):
        super().__init__()
        self.sites = {name: Site(self, folder / name) for name in names}
        self.runs = {}
        self.founder = self.sites[names[0]]
        run_in_process(self.founder.folder, "new", "heart", "--for", template)
        self.script = self.founder.cd("heart") / "program/train.py"
        docstring, _, code = self.script.read_text().partition("\n\n")
        code = re.sub(r"( +)callback.on_batch_end\(\)", r"\1wait_while_held()\n\g<0>", code)
        self.script.write_text(f"{docstring}\n\n{HOLD}\n{code}")

    def found(self):
        name, *partners = self.sites
        address = f"127.0.0.1:{free_ports(1)[0]}"
        opened = self.founder.start("open", *partners, "--name", name, "--purpose", "A test.", "--listen", address)
        self.runs[name] = opened
        for partner, ticket in zip(partners, tickets_of(opened, *partners), strict=True):
            self.runs[partner] = self.sites[partner].start("accept", ticket, "--yes", "--listen", "127.0.0.1:0")
        for partner in partners:
            self.runs[partner].ends()
            self.sites[partner].cd("heart")

    def run(self, name):
        self.runs[name] = self.sites[name].start("run")

    def wait(self, condition):
        return wait_until(condition, lambda: "\n".join(f"--- {n}\n{run.said[-3000:]}" for n, run in self.runs.items()))

    def merges(self):
        """Return the number of updates in each merged model that the founder has announced."""
        return [int(count) for count in re.findall(r"included (\d+)", self.runs[next(iter(self.sites))].said)]

    def hold_after(self, condition):
        self.wait(condition)
        (self.founder.folder / "data/hold").touch()
        self.wait((self.founder.folder / "results/held").exists)

    def release(self):
        (self.founder.folder / "data/hold").unlink()
        (self.founder.folder / "results/held").unlink()

    def terms(self, name):
        return load_manifest(self.sites[name].folder / "swarm.toml")

    def home_files(self, name):
        return [path.read_bytes() for path in (self.sites[name].folder / "me").rglob("*") if path.is_file()]


def has_header(file, digest):
    return sha256(file[: 8 + int.from_bytes(file[:8], "little")]).digest() == digest


def contains_any(data, prints):
    """Compare only where three bytes match, because a search for each of the prints would take minutes."""
    is_start = np.zeros(1 << 24, bool)
    is_start[[int.from_bytes(each[:3], "little") for each in prints]] = True
    words = np.ndarray(len(data) - 3, "<u4", data, strides=1)
    return any(data[at : at + BIAS_BYTES] in prints for at in np.flatnonzero(is_start[words & 0xFFFFFF]))


def test_four_sites_train_a_network_and_lose_two(tmp_path):
    with Project(tmp_path, ["north", "south", "east", "west"], "torch") as project:
        edit(
            project.script,
            "Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 3)",
            "Linear(8, 600), torch.nn.ReLU(), torch.nn.Linear(600, 3)",
        )
        edit(project.script, "            wait_while_held()\n", f"{RECORD_WEIGHTS}            wait_while_held()\n")
        project.found()
        terms = project.terms("south")
        assert terms.masked
        assert "Secure aggregation shows" in (project.sites["south"].folder / "REVIEW.md").read_text()
        # A curious site keeps all that it receives.
        manifest = project.sites["south"].folder / "swarm.toml"
        manifest.write_text(re.sub(r"(?m)^keep_rounds = \d+", f"keep_rounds = {4 * ROUNDS}", manifest.read_text()))
        for name in ("south", "east", "west"):
            project.run(name)

        project.hold_after(lambda: project.merges()[-2:] == [4, 4])
        project.runs["west"].kill()
        project.release()
        project.hold_after(lambda: project.merges()[-1] == 3)
        project.run("west")
        project.runs["west"].until("started")
        project.release()
        project.hold_after(lambda: project.merges()[-1] == 4)
        project.runs["east"].interrupt()
        project.sites["east"]("leave", "swarm.toml")
        project.release()

        for name in ("south", "west"):
            said = project.runs[name].ends()
            assert float(re.search(r"loss is ([\d.]+\d)", said)[1]) < 0.5, "Guessing has a loss of 1.1."
        print(project.runs["south"].said, project.runs["north"].said)
        assert len(project.merges()) == ROUNDS
        assert project.merges()[-1] == 3
        assert not any("suspended" in run.said for run in project.runs.values())
        rounds = [
            int(number)
            for run in project.runs.values()
            for number in re.findall(r"[Rr]ound (?:number )?(\d+)", run.said)
        ]
        assert max(rounds) == ROUNDS
        homes = [project.sites[name].folder / "me" for name in ("north", "south", "west")]
        assert len({list_saved_models(home, "best")[0][0] for home in homes}) == 1

        assert "no merge" not in project.sites["south"]("rounds")
        project.sites["south"]("report")
        report = project.sites["south"].folder / "report"
        assert all(name in (report / "sites.csv").read_text() for name in ("north", "south", "west"))
        assert "With secure aggregation" in (report / "report.html").read_text()

        files = {name: project.home_files(name) for name in project.sites}
        for author, site in project.sites.items():
            trained = (site.folder / "results/trained").read_bytes()
            prints = set(re.findall(rb"(?s).{%d}" % BIAS_BYTES, trained))
            holders = {name for name in files if contains_any(b"".join(files[name]), prints)}
            assert holders == {author}
        updates = [file for file in files["south"] if has_header(file, terms.update_schema)]
        assert len(updates) > 2 * ROUNDS
        for update in updates:
            # In a round without fractions, their tensors are all zero.
            used = (each for name, each in load(update).items() if each.any() or not name.endswith(FRACTION_SUFFIX))
            values = b"".join(each.tobytes() for each in used)
            assert len(zlib.compress(values)) > 0.99 * len(values)


def test_two_remaining_sites_go_on_without_masks_only_by_consent(tmp_path):
    with Project(tmp_path, ["north", "south", "east"], "numpy") as project:
        north, south, east = project.sites.values()
        project.found()
        project.run("south")
        project.run("east")
        project.hold_after(lambda: len(project.merges()) >= 2)
        merged = len(project.merges())
        project.runs["east"].interrupt()
        east("leave", "swarm.toml")
        project.release()
        project.runs["south"].until("needs the updates of 3 members")
        assert "needs the updates of 3 members" in south("status")

        north("vote", "expel", f"0x{key_of(east.folder / 'me').address.hex()}")
        south("vote", "sign", "swarm.toml", project.runs["south"].until(r"vote sign (vote-\w+)`")[1])
        project.runs["north"].until("vote has passed")
        assert len(project.merges()) == merged
        project.runs["north"].interrupt()
        project.runs["north"] = north.start("open", "--without-masks")
        project.runs["north"].until("to approve the terms")
        # The first proposal still has east, until south's node has signed its revocation too.
        proposal = south.folder / "me" / CONTINUATION_PROPOSAL_FILE
        project.wait(lambda: proposal.exists() and "leaves out east" in proposal.read_text())
        assert project.terms("south").masked
        assert "Every member will be able to read this site's updates" in south("accept", "--yes")

        print(project.runs["south"].ends(), project.runs["north"].said)
        assert not project.terms("south").masked
        assert project.merges() == [2] * (ROUNDS - merged)
        south("report")


def test_studies_are_masked_and_wait_for_a_site_that_is_lost_before_a_merge(tmp_path):
    def finish(name, sites):
        (run,) = consortium.wait_for_results(name, sites).runs
        assert run.status == "finished"
        assert len({(site.study_dir(name) / "runs/main/best_model.safetensors").read_bytes() for site in sites}) == 1
        for site in sites:
            assert "The node masks each update" in (site.study_dir(name) / "REVIEW.md").read_text()
            log = RoundLog.load(site.study(name).runs[0].round_log_file)
            assert (log.last_round, len(log.mask_group)) == (3, len(sites))
        return run.finished

    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, ["north", "south", "west", "east"], namespaces=False)
        consortium.found_and_serve()
        north, south, west, east = consortium.sites
        consortium.propose(north, "three", "--sites", "south,west", rounds=3)
        consortium.approve("three", [south, west])
        assert len(RunFolder(finish("three", [north, south, west])).record().lineage) - 1 == 3
        north.inside("studies/three")("report")

        consortium.propose(north, "four", "--sites", "all", study='continue_after = "30s"\n', rounds=3)
        consortium.approve("four", [south, west, east])
        log_file = east.study("four").runs[0].round_log_file
        # East logs a round just before it masks its update.
        wait_until(lambda: RoundLog.load(log_file).last_round == 2, consortium.logs, interval=0.002)
        east.kill_service()
        wait_until(lambda: "which could reveal an update" in consortium.logs(), consortium.logs)
        east.serve()
        start = finish("four", consortium.sites).start
        assert (start.rounds_done, len(start.sites)) == (1, 4)
        print(consortium.logs())
