"""Archive the sites' folders after or during a swarm on tables, as the code of a commit writes them.

python -m interop.released.make_table_project [--unfinished | --masked] COMMIT
"""

import argparse
import copy
import json
import signal
from pathlib import Path

import numpy as np
import pandas as pd

from interop.released.make_folders import write_archive
from interop.released.make_hosted import ABANDON_AFTER, DAYS
from interop.support.cli_runner import Site, complete_draft, edit, tickets_of

ARCHIVES = Path(__file__).parent / "table_projects"
UNFINISHED_ARCHIVES = Path(__file__).parent / "unfinished_table_projects"
MASKED_ARCHIVES = Path(__file__).parent / "masked_table_projects"
MAX_ROUNDS = 122
ARCHIVED_ROUNDS = 13
PARTNER_SETTINGS = """\
privacyLedger = "ward-3"
minCount = 12
sandboxLimits.memory = "4 GiB"
chol.factor = 38.67  # mg/dl in one mmol/l
weight = { column = "kg", missingValues = ["0"] }

[sick]
words = { j = "yes", n = "no" }
"""
SAVE_READING = (
    "import swarmp2p; swarmp2p.table('data/patients.csv', 'program/data.toml').to_csv('../read.csv', index=False)"
)


def simulate_patients(seed: int, count: int = 200) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame({"age": rng.integers(40, 80, count), "grade": rng.integers(1, 7, count)})
    rows["weight"] = rng.normal(80, 12, count).round()
    rows["chol"] = rng.normal(230, 40, count).round()
    sick = np.where(rng.logistic(size=count) < rows.grade - 3.5, "yes", "no")
    return rows.mask(rng.random(rows.shape) < 0.05).assign(sick=sick)


def simulate_nonlinear_patients(seed: int, count: int) -> pd.DataFrame:
    """Return patients whose risk is high at both low and high weights, which only trees can learn."""
    rows = simulate_patients(seed, count)
    rows.loc[(rows.weight - 80).abs() > 12, "sick"] = "yes"
    return rows


def write_tables(founder: Site, partner: Site) -> None:
    """Give both sites undeclared codes. The first ten rows, which have none in `grade`, are also predicted for."""
    north = simulate_patients(0)
    north.loc[:4, "age"] = 999
    south = simulate_patients(1).rename(columns={"weight": "kg"})
    south = south.assign(chol=(south.chol / 38.67).round(2), sick=south.sick.map({"yes": "j", "no": "n"}))
    south.loc[:4, "kg"] = [999, 999, 999, 0, 0]
    south.loc[10:24, "grade"] = 9
    (partner.folder / "own.toml").write_text(PARTNER_SETTINGS)
    for site, rows in ((founder, north), (partner, south)):
        rows.to_csv(site.folder / "patients.csv", index=False)
        rows[:10].to_csv(site.folder / "new.csv", index=False)


def train(founder: Site, partner: Site, mail: Path) -> None:
    write_tables(founder, partner)
    founder("new", "heart", "--for", "numpy", "--data", "patients.csv")
    complete_draft(founder.cd("heart"), rounds=3)
    opening = founder.start("open", "south", "--listen", "127.0.0.1:4001")
    partner("accept", *tickets_of(opening, "south"), "--data", "patients.csv", "--yes")
    partner.cd("heart")
    opening.interrupt()
    node = founder.start("run")
    partner("run")
    node.until("Saved the best model to")
    node.process.send_signal(signal.SIGINT)
    node.process.wait()
    for site in (founder, partner):
        site("predict", "../new.csv", "--out", "../predictions.csv")
        site("python", "-c", SAVE_READING)


def train_halfway(founder: Site, partner: Site, mail: Path) -> None:
    """Train the default script, a linear model with boosted trees, and stop once it has some trees."""
    for seed, site in enumerate((founder, partner)):
        simulate_nonlinear_patients(seed, 400).to_csv(site.folder / "patients.csv", index=False)
    founder("new", "heart", "--data", "patients.csv")
    complete_draft(founder.cd("heart"), rounds=MAX_ROUNDS)
    edit(founder.folder / "draft.toml", "timing.interval", f"{ABANDON_AFTER}\ntiming.interval")
    node = founder.start("open", "south", "--listen", "127.0.0.1:4001", "--days", DAYS)
    partner("accept", *tickets_of(node, "south"), "--data", "patients.csv", "--yes")
    partner.cd("heart")
    partners_node = partner.start("run")
    partners_node.until(f"round number {ARCHIVED_ROUNDS} ")
    partners_node.kill()
    status = founder("status", "--json")
    node.interrupt()
    assert json.loads(status)["phase"] != "stopped"
    (mail / "status.json").write_text(status)


def train_masked(founder: Site, partner: Site, mail: Path) -> None:
    """Train the default script at three sites, one of which has three cases, and stop during the linear fit."""
    small = copy.copy(partner)
    small.folder = partner.folder.with_name("small")
    small.folder.mkdir()
    for seed, site in enumerate((founder, partner, small)):
        rows = simulate_nonlinear_patients(seed, 100 if site is small else 400)
        is_kept = (rows.sick == "no") | (rows.groupby("sick").cumcount() < 3) | (site is not small)
        rows[is_kept].to_csv(site.folder / "patients.csv", index=False)
    founder("new", "heart", "--data", "patients.csv")
    complete_draft(founder.cd("heart"), rounds=MAX_ROUNDS)
    edit(founder.folder / "draft.toml", "timing.interval", f"{ABANDON_AFTER}\ntiming.interval")
    edit(founder.folder / "program/train.py", "max_trees=1000", "max_trees=12")
    node = founder.start("open", "south", "east", "--listen", "127.0.0.1:4001", "--days", DAYS)
    tickets = dict(zip((partner, small), tickets_of(node, "south", "east"), strict=True))
    for accepting in [site.start("accept", tickets[site], "--data", "patients.csv", "--yes") for site in tickets]:
        accepting.ends()
    for site in tickets:
        site.cd("heart")
    runs = [site.start("run") for site in tickets]
    runs[0].until("round number 20 ")
    for run in runs:
        run.kill()
    node.interrupt()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--unfinished", action="store_true", help="stop the swarm during training")
    parser.add_argument("--masked", action="store_true", help="stop a swarm of three sites during training")
    parser.add_argument("commit")
    options = parser.parse_args()
    if options.masked:
        write_archive(options.commit, MASKED_ARCHIVES, train_masked, ("*/heart", "*/*.csv"))
    elif options.unfinished:
        write_archive(options.commit, UNFINISHED_ARCHIVES, train_halfway, ("*/heart", "*/*.csv", "mail"))
    else:
        write_archive(options.commit, ARCHIVES, train, ("*/heart", "*/*.csv", "*/own.toml"))
