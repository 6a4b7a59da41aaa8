"""Statistics projects that a test creates and simulates with the CLI."""

from interop.support.cli_runner import run_in_process


def create_project(folder, table, label, analysis=None):
    """Return the folder of a new project for the table, and the output of `swarmp2p new`."""
    table.to_csv(folder / "patients.csv", index=False)
    notes = run_in_process(folder, "new", "trial", "--for", "statistics", "--data", "patients.csv", "--label", label)
    if analysis is not None:
        write_analysis(folder / "trial", analysis)
    return folder / "trial", notes


def write_analysis(project, analysis):
    (project / "program/analysis.toml").write_text(analysis)


def simulate_project(project, *options):
    """Simulate a project, and return the printed results with single spaces. With `--exact`, export `model.safetensors`."""
    export = ("--export", "model.safetensors") if "--exact" in options else ()
    return " ".join(run_in_process(project, "simulate", *export, *options).split())
