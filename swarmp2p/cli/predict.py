"""The `swarmp2p predict` command, which applies a project's trained model to a table of new rows."""

from itertools import chain
from pathlib import Path

import click

from swarmp2p.cli import options
from swarmp2p.cli.signing import write_csv
from swarmp2p.common.csv_output import format_csv
from swarmp2p.common.file_names import BEST_MODEL_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import DATA_DIR, ProjectDir


@click.command("predict")
@click.argument("table", metavar="NEW.csv", type=options.INPUT_FILE_TYPE)
@click.option(
    "--out",
    type=options.OUTPUT_FILE_OR_STDOUT_TYPE,
    required=True,
    help="CSV file to write the predictions to, or - for standard output.",
)
@click.option(
    "--model", type=options.INPUT_FILE_TYPE, help=f"Model file to predict with.  [default: {BEST_MODEL_FILE}]"
)
@click.option(
    "--own",
    type=options.INPUT_FILE_TYPE,
    help="Settings file that describes how the table's columns differ from those defined in data.toml.  "
    "[default: own.toml next to the table, otherwise your site's own.toml]",
)
@click.option(
    "--home",
    type=options.DIRECTORY_PATH_TYPE,
    help="Directory that holds your peer's key and state.  [default: me/ in the project folder]",
)
@click.option("--name", help="Named regression of the built-in analyses to apply, if there are several.")
@click.option(
    "--keep",
    metavar="COLUMN",
    multiple=True,
    help="Input column to copy to the output. Can be repeated.  [default: the patient and record identifiers]",
)
@options.sandbox_options
def predict_command(
    table: Path,
    out: Path,
    model: Path | None,
    own: Path | None,
    home: Path | None,
    name: str | None,
    keep: tuple[str, ...],
    unconfined: bool,
    patience: float,
) -> None:
    """Apply the trained model to a table of new rows.

    Run this command in the project folder. It needs no network connection and no running node. The table must have the
    columns listed in data.toml, except for the label. The approved training script preprocesses the rows in the
    sandbox, without training. The default model and a built-in regression need neither the script nor the training table,
    and the regression needs only its predictors.

    The output has one row for each input row, in the same order, with the prediction and the probability of each class.
    The row's identifier follows, and a warning if the row is empty or far from this site's training data. A row with a
    value that data.toml does not allow gets a warning and no prediction. The default model also warns of each row with
    a value that was left out of its training. If training failed, every row says so.
    """
    from swarmp2p.project.trained_model import load_model

    trained, folder = (
        load_model(model=model, home=home, sandbox=not unconfined, timeout=patience),
        ProjectDir(Path.cwd()),
    )
    if out.exists() and any(path.exists() and out.samefile(path) for path in (table, trained.path, *folder.own_data)):
        raise ConfigError(
            f"--out {out} would overwrite the input table, the model or one of your data files.", "Choose another file."
        )
    if any(out.resolve().is_relative_to((folder / each).resolve()) for each in (DATA_DIR, TRAINING_SCRIPT_DIR)):
        raise ConfigError(
            f"--out {out} is inside {DATA_DIR}/ or {TRAINING_SCRIPT_DIR}/, which the training script reads.",
            "Choose another directory.",
        )
    predictions = trained.predict(table, own, name=name, keep=keep)
    predictions = predictions.astype(object).where(predictions.notna(), None)
    write_csv(format_csv(chain([predictions.columns], predictions.itertuples(index=False, name=None))), out)
