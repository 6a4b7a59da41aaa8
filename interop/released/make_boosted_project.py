"""Archive a default project on a table with its trained model and predictions, as the code of a commit writes them.

python -m interop.released.make_boosted_project COMMIT
"""

import sys
from pathlib import Path

from interop.released.make_folders import write_archive
from interop.released.make_table_project import simulate_nonlinear_patients
from interop.support.cli_runner import Site

ARCHIVES = Path(__file__).parent / "boosted_projects"


def train(site: Site, partner: Site, mail: Path) -> None:
    simulate_nonlinear_patients(0, 600).to_csv(site.folder / "patients.csv", index=False)
    site("new", "heart", "--data", "patients.csv")
    site.cd("heart")
    site("simulate", "--members", 2, "--export", "best_model.safetensors")
    site("predict", "../patients.csv", "--out", "../predictions.csv")


if __name__ == "__main__":
    write_archive(sys.argv[1], ARCHIVES, train, ("*/heart", "*/*.csv"))
