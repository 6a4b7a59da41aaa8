"""Archive two sites' folders after a swarm on tables, as the code of a commit writes them.

python -m interop.released.make_table_project COMMIT
"""

import signal
import sys
from pathlib import Path

import numpy as np
import pandas as pd

from interop.released.make_folders import write_archive
from interop.support.cli_runner import Site, complete_draft, tickets_of

ARCHIVES = Path(__file__).parent / "table_projects"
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


if __name__ == "__main__":
    write_archive(sys.argv[1], ARCHIVES, train, ("*/heart", "*/*.csv", "*/own.toml"))
