"""Real sites train without rare values, decide on a few cases, lose a partner, and fit again without a new ticket."""

import json
import os
import pty
import re
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pandas as pd
import pytest

from interop.apps.afternoon_support import BEST
from interop.support.cli_runner import Site, tickets_of, wait_until
from swarmp2p import load_model
from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.common.ports import free_ports

QUESTION = "The fit waits for your decision"
COUNT = r"\b\d (patient|row)s? (with|in)"


def export(site, rows, seed, *, on_dialysis=0, strongest="lab0", deaths=None):
    """Add patients to a site's export, as its hospital's system would, and return them."""
    rng = np.random.default_rng(seed)
    x = pd.DataFrame(rng.normal(size=(rows, 3)).round(2)).add_prefix("lab")
    x["dialysis"] = 1 * (np.arange(rows) < on_dialysis)
    x["died"] = 1 * (rng.random(rows) < 1 / (1 + np.exp(2 - 1.5 * x[strongest] - 2.5 * x.dialysis)))
    if deaths is not None:
        x["died"] = 1 * (np.arange(rows) < deaths)
    site.table = getattr(site, "table", site.folder / "patients.csv")
    x.to_csv(site.table, index=False, header=not site.table.exists(), mode="a")
    return x


def found(founder, partners, *options):
    """Return the founder's running command, once the partners have joined."""
    founder("new", "trial", "--data", "patients.csv", "--label", "died", "--for", "sklearn")
    founder.cd("trial")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    opened = founder.start("open", *partners, "--purpose", "A test", "--listen", address, *options)
    tickets = zip(partners.values(), tickets_of(opened, *partners), strict=True)
    for accepting in [site.start("accept", ticket, "--data", "patients.csv", "--yes") for site, ticket in tickets]:
        assert not re.search(COUNT, accepting.ends())
        assert ("however long they are offline" in accepting.said) == (len(partners) > 1)
    for site in partners.values():
        site.cd("trial")
    return opened


def run_in_terminal(stack, site):
    """Start a node on a terminal. Return that, and a function that waits for a pattern in the output."""
    terminal, device = pty.openpty()
    stack.callback(os.close, terminal)
    os.set_blocking(terminal, False)
    login = "import os, sys; os.login_tty(0); os.execv(sys.executable, [sys.executable, '-m', 'swarmp2p', 'run'])"
    variables = site.variables | {"TERM": "xterm", "NO_COLOR": "1"}
    node = subprocess.Popen([sys.executable, "-c", login], cwd=site.folder, env=variables, stdin=device)
    stack.callback(os.close, device)
    stack.callback(node.wait)
    stack.callback(node.kill)
    output = bytearray()

    def read():
        try:
            output.extend(os.read(terminal, 1 << 16))
        except BlockingIOError:
            assert node.poll() is None, output.decode()
        return output.decode(errors="replace")

    return terminal, lambda pattern: wait_until(lambda: re.search(pattern, read()), output.decode).string


@pytest.mark.long
@pytest.mark.needs("sandbox")
def test_four_sites_go_through_rare_values_a_departure_and_a_second_fit(tmp_path):
    with ExitStack() as stack:
        north, south, east, west = (Site(stack, tmp_path / name) for name in ("north", "south", "east", "west"))
        new = export(north, 500, 0, on_dialysis=80)
        export(south, 300, 1, on_dialysis=3)
        export(east, 200, 2)
        export(west, 200, 3, on_dialysis=2)
        opened = found(north, {"south": south, "east": east, "west": west})
        keys = [(site.folder / "me/key").read_bytes() for site in (north, south, west)]
        runs = {site: site.start("run") for site in (south, east, west)}

        opened.until("fitting the linear model")
        assert "cannot finish without this site" in east("leave", "swarm.toml")
        opened.until("The fit cannot finish, because east has left")
        assert "`swarmp2p open --again south west`" in north("status")
        assert re.search("FAIL fit +The fit cannot finish, because east has left", south("check", code=1))
        runs[west].interrupt()  # The next fit needs no vote on this one.
        for site in (north, south):
            site("vote", "stop")
        for command in (opened, runs[south]):
            command.until("No model was saved")
        first = [opened.interrupt(), runs[south].ends(), runs[west].said, runs[east].said]
        print(*first, sep="\n----\n")
        assert ["trains without these values" in output for output in first] == [False, True, True, False]
        assert not any(
            re.search(f"{QUESTION}|{COUNT}|script failed|Saved the|invitation is waiting", output) for output in first
        )
        assert not [*tmp_path.glob("*/trial/best_model.safetensors")]

        export(west, 400, 4, on_dialysis=40)
        opened = north.start("open", "--again", "south", "west")
        opened.until("accept --again")
        assert "does not offer this site a new fit" in east("accept", "--again", code=1)
        assert re.search("(?s)terms differ.*Nothing was signed", south("accept", "--again", "--yes", code=1))
        for accepting in [site.start("accept", "--again", given="y\n") for site in (south, west)]:
            accepting.ends()
        for run in [site.start("run") for site in (south, west)]:
            assert "trains without" not in run.ends()  # The total now hides the few patients at south.
        opened.until(BEST)
        new.drop(columns="died").to_csv(tmp_path / "new.csv", index=False)
        south("predict", tmp_path / "new.csv", "--out", "predictions.csv")
        north("report")
        shares = json.loads(north("status", "--json"))["members"]
        print(opened.interrupt())

    assert not re.search(r"swarmp2p accept trial-", opened.said)
    assert keys == [(site.folder / "me/key").read_bytes() for site in (north, south, west)]
    assert not [*tmp_path.glob("**/own.toml")]
    assert len(shares) == 3
    predicted = pd.read_csv(south.folder / "predictions.csv")
    assert predicted.warning.isna().all()
    assert predicted.filter(like="probability").iloc[:80, 1].mean() == pytest.approx(new.died[:80].mean(), abs=0.1)
    page = (north.folder / "report/report.html").read_text()
    assert "trained on the data of founder, south and west" in page
    assert "Do not rely" not in page
    assert "calibration slope" in page


@pytest.mark.needs("sandbox")
def test_a_terminal_asks_and_a_complete_fit_is_repeated_instead_of_reopened(tmp_path):
    with ExitStack() as stack:
        north, south = (Site(stack, tmp_path / name) for name in ("north", "south"))
        new = export(north, 300, 0, on_dialysis=50)
        export(south, 300, 1, on_dialysis=3, deaths=6)
        opened = found(north, {"south": south})
        terminal, until = run_in_terminal(stack, south)
        assert not re.search(COUNT, until("(?s)A few patients with the outcome.*Type one of these"))
        assert QUESTION in south("status")
        assert not re.search(COUNT, south("accept", "--yes", code=1) + (south.folder / "REVIEW.md").read_text())
        assert re.search(f"(?s){COUNT} the outcome.*Nothing was decided", south("accept", given="y\n", code=1))
        os.write(terminal, b"consent\n")
        assert "AUC 0.5," not in until("(?s)scaling the columns.*Saved the best model")
        opened.until(BEST)
        north("report")
        assert "site consented" in (north.folder / "report/report.html").read_text()
        assert "swarmp2p open --again" in north("vote", "reopen", 400, code=1)
        assert "does not offer" in south("accept", "--again", code=1)
        first_split = re.search(r"\d+ local samples", opened.interrupt())[0]

        export(south, 3000, 2, strongest="lab1")
        opened = north.start("open", "--again")
        opened.until("accept --again")
        assert opened.until(r"\d+ local samples")[0] != first_split  # The founder's table is the same.
        south("accept", "--again", "--yes")
        log = south("run")  # The consent was for the first fit, and the site now has enough deaths.
        assert re.search("(?s)trains without these values.*'dialysis'.*send_small_groups = .*Some sites withheld", log)
        assert not re.search(f"{QUESTION}|{COUNT}", log)
        south("report")
        assert "Some sites withheld values" in (south.folder / "report/report.html").read_text()
        new.drop(columns=["died"]).assign(lab2=None).to_csv(tmp_path / "new.csv", index=False)
        south("predict", tmp_path / "new.csv", "--out", "predictions.csv")

    assert load_model(south.folder / "fits/1").predict(tmp_path / "new.csv").prediction.notna().all()
    before, after = (BoostedModel.load(south.folder / fit / "best_model.safetensors") for fit in ("fits/1", "."))
    assert abs(before.coefficients_.iloc[:, 0].lab1) < 0.3 < 1 < after.coefficients_.iloc[:, 0].lab1
    warnings = pd.read_csv(south.folder / "predictions.csv").warning
    assert warnings.str.contains("lab2 is empty in every row").all()
    assert (warnings.str.contains("dialysis") == new.dialysis).all()


@pytest.mark.long
@pytest.mark.needs("validator", "sandbox")
def test_sites_with_validators_fit_again_on_a_new_chain(tmp_path):
    with ExitStack() as stack:
        north = Site(stack, tmp_path / "north")
        partners = {name: Site(stack, tmp_path / name) for name in ("south", "east", "west")}
        for seed, site in enumerate((north, *partners.values())):
            export(site, 300, seed)
        commands = [found(north, partners, "--validators"), *(site.start("run") for site in partners.values())]
        for command in commands:
            command.until(BEST)
        assert "swarmp2p open --again" in north("vote", "reopen", 400, code=1)
        assert "still running" in north("open", "--again", code=1)
        for command in commands:
            command.interrupt()

        south = partners["south"]
        export(south, 5000, 4, strongest="lab1")
        opened = north.start("open", "--again")
        opened.until("accept --again")
        for accepting in [site.start("accept", "--again", "--yes") for site in partners.values()]:
            accepting.ends()
        for command in [opened, *(site.start("run") for site in partners.values())]:
            command.until(BEST)
        assert "validators are east, founder, south and west" in south("status")

    before, after = (BoostedModel.load(south.folder / fit / "best_model.safetensors") for fit in ("fits/1", "."))
    assert abs(before.coefficients_.iloc[:, 0].lab1) < 0.3 < 0.9 < after.coefficients_.iloc[:, 0].lab1
