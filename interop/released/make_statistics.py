"""Archives the final model of built-in analyses in the current format. See README.md in this directory."""

import lzma
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmp2p import ClassificationResults, SampleScores
from swarmp2p.common.state_files import save_command_state
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.detailed_results import DetailedResults
from swarmp2p.peer.evaluation.signed_results import EvaluationResult
from swarmp2p.statistics.analyses.model_format import FORMAT_VERSION
from swarmp2p.statistics.analyses.simulation import simulate_sites
from swarmp2p.studies.proposals.statistics_study import POLICY_DECISION_FILE
from tests.statistics.model_sites import simulate_patients
from tests.statistics.programs import COHORT, COLUMNS, NAMED_MODELS, REGRESSION, SURVIVAL, WITH_PATIENTS, make_learners

ARCHIVES = Path(__file__).parent / "statistics"
ANALYSIS = (
    f"version = {FORMAT_VERSION}\ncomplete_cases = true\n"
    f'repeated_patients = "first"\n\n{COHORT}by = "smoker"\n\n{REGRESSION}subgroups = ["stage"]\nleave_one_site_out = true\n'
    'models.rate = { family = "poisson", formula = "event ~ rcs(age, [50, 60, 70]) + offset(log(time))" }\n\n'
    f'{SURVIVAL}groups = "stage"\n{NAMED_MODELS}'
)


def example_details() -> DetailedResults:
    """Return detailed evaluation results in which every part is filled."""
    cases = ClassificationResults(
        [1, 0, 1, 0], [0.9, 0.3, 0.1, 0.6], threshold=0.2, groups={"sex": ["f", "m", "f", "m"]}
    )
    assert cases.details is not None
    return replace(cases.details, case_scores=SampleScores({"Dice": [0.5, 0.75, 1.0, 1.0]}).details.case_scores)


def write_small_formats(folder: Path) -> None:
    """Write one result of a signed statement with its `details`, and a decision of a site's statistics policy."""
    result = EvaluationResult(model=cid_text(bytes(32), 100), round=1, numbers={"AUC": 0.5}, details=example_details())
    (folder / "evaluation_result.json").write_text(result.model_dump_json() + "\n")
    save_command_state(folder / POLICY_DECISION_FILE, {"approved": 1_800_000_000.0})


def main() -> None:
    folder, table = ARCHIVES / str(FORMAT_VERSION), simulate_patients(rows=240).round({"age": 1, "time": 1})
    folder.mkdir(parents=True)
    (folder / "analysis.toml").write_text(ANALYSIS)
    (folder / "data.toml").write_text(WITH_PATIENTS)
    table["patient"] = table.index
    table[["site", "patient", *COLUMNS]].to_csv(folder / "patients.csv", index=False)
    with TemporaryDirectory() as directory:
        simulate_sites(make_learners(table, ANALYSIS, dictionary=WITH_PATIENTS, consents=True), 50).save(
            model := Path(directory, "model.safetensors")
        )
        (folder / "model.safetensors.xz").write_bytes(lzma.compress(model.read_bytes()))
    write_small_formats(folder)


if __name__ == "__main__":
    main()
