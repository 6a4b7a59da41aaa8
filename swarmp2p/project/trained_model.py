"""Prediction on new rows with a project's trained model, without a network, a chain or a running node."""

import logging
import os
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.project_dir import (
    BASELINE_MODEL_FILE,
    BEST_MODEL_FILE,
    DATA_DICTIONARY_FILE,
    DATA_DIR,
    PEER_HOME_DIR,
    TRAINING_SCRIPT_DIR,
    ProjectDir,
)
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.tensors import read_schema, require_weights_match_schema
from swarmp2p.project.program_kinds import kind_of
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.sandbox.dry_run import SCRATCH_DIR, TrainingScriptRunner, load_project_swarm_settings
from swarmp2p.sandbox.host_channel import ScratchDirectory
from swarmp2p.sandbox.ipc import PREDICTION_INPUT_FILE
from swarmp2p.sandbox.prediction import MISSING_PREDICT_FUNCTION_HINT, read_predictions
from swarmp2p.sandbox.proxy_learner import SCRIPT_RESPONSE_TIMEOUT
from swarmp2p.sandbox.untrusted_output import mark_model_error_text_as_untrusted

if TYPE_CHECKING:
    from pandas import DataFrame

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """A model file together with the training script that defines its architecture and preprocessing.

    Create it with `load_model`.
    """

    path: Path
    _runner: TrainingScriptRunner
    _terms: Manifest
    _program: TrainingScriptBundle

    def predict(self, table: str | Path, own: str | Path | None = None, *, name: str | None = None) -> "DataFrame":
        """Predict for each row of a table. Each call starts the training script once, and trains nothing.

        Args:
            table: A CSV file or spreadsheet with the columns of `data.toml`. The label column may be absent.
            own: The `own.toml` that describes the table. By default it is the one beside the table, or else the site's.
            name: The built-in regression to apply, if the analyses have several. It needs only its own predictors.

        Returns:
            One row for each row of the table, in order. The column `prediction` holds the most probable class or the
            predicted value. A classifier also has a column `probability_CLASS` for each class.

        Raises:
            ConfigError: The table does not fit the data dictionary, or the script offers no prediction.
            SchemaMismatch: The model file does not belong to this script.
            LearnerFailed: The script failed, or returned invalid output.
        """
        if not isinstance(table, str | os.PathLike):
            raise ConfigError(
                f"Invalid type for `table`: expected a path, got {type(table).__name__}.",
                "Pass the path of a CSV file or spreadsheet.",
            )
        from swarmp2p.ml.tabular import dataframe_serialization, reader

        path, runner = Path(table).expanduser(), self._runner
        settings = Path(own) if own else self._find_table_settings(path)
        if (built_in := kind_of(self._program).predict_without_script(self.path, name, path, settings)) is not None:
            return built_in
        with closing(ScratchDirectory(runner.home / SCRATCH_DIR)) as scratch:
            # The copy is the agreed dictionary even while program/ holds a proposed change.
            (scratch.path / DATA_DICTIONARY_FILE).write_bytes(self._program.files[DATA_DICTIONARY_FILE])
            rows = reader.table(path, scratch.path / DATA_DICTIONARY_FILE, settings, labeled=False)
            dataframe_serialization.write_table_json(rows, scratch.path / PREDICTION_INPUT_FILE)
            with runner.trial(self._program, self._terms, approved=True) as make_learner:
                learner = make_learner(keeps_output=False, new_rows=path.resolve())
                schema, weights = read_schema(self.path), learner.get_weights()
                with mark_model_error_text_as_untrusted():
                    require_weights_match_schema(schema, weights)
                learner.set_weights(self.path)
                predictions = learner.predict(
                    scratch.path / PREDICTION_INPUT_FILE, partial(read_predictions, count=len(rows))
                )
        if predictions is None:
            raise ConfigError(
                "The training script does not provide a prediction function.", MISSING_PREDICT_FUNCTION_HINT
            )
        return rows[[]].assign(**predictions)

    def _find_table_settings(self, table: Path) -> Path | None:
        """Return the site-specific data settings file (`own.toml`) next to the data file `table`, or else the one in
        the site's project.

        Log a warning if both exist and differ.
        """
        from swarmp2p.ml.tabular.reader import SITE_SETTINGS_FILENAME, find_site_settings

        folder = self._runner.folder
        site_file, adjacent_file = (
            next(
                filter(None, map(find_site_settings, [*folder.own_data, folder / DATA_DIR / SITE_SETTINGS_FILENAME])),
                None,
            ),
            find_site_settings(table),
        )
        if adjacent_file is None:
            return site_file
        if site_file is not None and site_file.read_bytes() != adjacent_file.read_bytes():
            _log.warning(
                "Reading the table %s with the settings file %s, which differs from this site's own settings file, %s.",
                table,
                adjacent_file,
                site_file,
            )
        return adjacent_file


def load_model(
    folder: str | Path = ".",
    model: str | Path | None = None,
    *,
    home: str | Path | None = None,
    sandbox: bool = True,
    timeout: float = SCRIPT_RESPONSE_TIMEOUT,
) -> TrainedModel:
    """Load the trained model of a swarm's project directory, to make predictions for new tables.

    Args:
        folder: The directory that `swarmp2p new` or `swarmp2p accept` created.
        model: The model file. By default it is the directory's `best_model.safetensors`.
        home: The member's home directory, if it is not the project's `me/`.
        sandbox: Whether the training script runs in the sandbox. Without it, the script can read your key and files.
        timeout: The seconds that the script may take to start or to predict.

    Returns:
        The model together with its training script. Call its `predict` method with the path of a table.

    Raises:
        ConfigError: If there is no model, the script is not the approved one, or the model was not trained on a table.

    Example:
        ```python
        predictions = load_model("heart").predict("new.csv")
        ```
    """
    project = ProjectDir.require(Path(folder).expanduser())
    runner = TrainingScriptRunner(
        project, Path(home or project / PEER_HOME_DIR).expanduser().resolve(), sandbox, timeout
    )
    if not runner.has_approved:
        raise ConfigError("This site has not approved the training script yet.", "Run `swarmp2p accept` first.")
    terms, programs = load_project_swarm_settings(project), TrainingScriptStore(runner.home)
    program = (
        programs.load_active(project, terms)
        if terms.founded
        else TrainingScriptBundle.read(project / TRAINING_SCRIPT_DIR)
    )
    if DATA_DICTIONARY_FILE not in program.files:
        raise ConfigError(
            f"Built-in prediction works only for tabular data, and this project has no data dictionary "
            f"({TRAINING_SCRIPT_DIR}/{DATA_DICTIONARY_FILE}, which describes the columns).",
            f"To predict in your own code, load {BEST_MODEL_FILE} into the model that the training script "
            f"defines. For examples, see the project's predict.py (if present) and "
            f"docs/guides/results/export-and-publish.md.",
        )
    require_package_extra_installed("tables", "pandas")
    path = project / BEST_MODEL_FILE if model is None else Path(model).expanduser().absolute()
    if not path.is_file():
        raise ConfigError(
            f"Model file not found: {path}.",
            f"`swarmp2p run` writes {BEST_MODEL_FILE} when training ends. To use another model, such as the "
            f"{BASELINE_MODEL_FILE} from `swarmp2p run --alone`, pass it with --model.",
        )
    if terms.founded and programs.read_state().active_change is not None:
        _log.warning(
            "The training script was changed during training, and predictions use its latest version. If the "
            "change affected preprocessing, run `swarmp2p report` to check that the model was trained after the change."
        )
    return TrainedModel(path, runner, terms, program)
