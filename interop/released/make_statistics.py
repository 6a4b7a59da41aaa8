"""Archives the final model of built-in analyses in the current format. See README.md in this directory."""

import lzma
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmp2p.adapters.statistics.model_format import FORMAT_VERSION
from swarmp2p.adapters.statistics.simulation import simulate_sites
from tests.statistics.model_sites import simulate_patients
from tests.statistics.programs import COHORT, COLUMNS, DICTIONARY, REGRESSION, SURVIVAL, make_learners

ARCHIVES = Path(__file__).parent / "statistics"
ANALYSIS = f'{COHORT}\n{REGRESSION}subgroups = ["stage"]\nleave_one_site_out = true\n\n{SURVIVAL}groups = "stage"\n'


def main() -> None:
    folder, table = ARCHIVES / str(FORMAT_VERSION), simulate_patients(rows=240).round({"age": 1, "time": 1})
    folder.mkdir(parents=True)
    (folder / "analysis.toml").write_text(ANALYSIS)
    (folder / "data.toml").write_text(DICTIONARY)
    table[["site", *COLUMNS]].to_csv(folder / "patients.csv", index=False)
    with TemporaryDirectory() as directory:
        simulate_sites(make_learners(table, ANALYSIS), 50).save(model := Path(directory, "model.safetensors"))
        (folder / "model.safetensors.xz").write_bytes(lzma.compress(model.read_bytes()))


if __name__ == "__main__":
    main()
