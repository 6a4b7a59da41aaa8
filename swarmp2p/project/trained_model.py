"""Prediction on new rows with a project's trained model, without a network, a chain or a running node."""

import logging
import os
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import (
    BEST_MODEL_FILE,
    DATA_DICTIONARY_FILE,
    PEER_HOME_DIR,
    TRAINING_SCRIPT_DIR,
    TRAINING_SCRIPT_FILE,
)
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError, MalformedModel, SchemaMismatch
from swarmp2p.ml.merge.tensors import read_schema, read_weights, require_weights_match_schema
from swarmp2p.ml.personal_layers import require_complete_model
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, SiteSettings, read_data_dictionary, read_site_settings
from swarmp2p.ml.tabular.scaling import ScaledColumn
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME
from swarmp2p.peer.files.personal_weights import PersonalWeightsFile
from swarmp2p.peer.files.saved_models import differs_from_best
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.programs.earlier_fits import describe_earlier_fit
from swarmp2p.programs.project_dir import BASELINE_MODEL_FILE, DATA_DIR, ProjectDir
from swarmp2p.programs.statistics_program import find_final_model
from swarmp2p.project.default_script import is_default_script
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.reviews.program_kinds import kind_of
from swarmp2p.sandbox.dry_run import SCRATCH_DIR, TrainingScriptRunner, load_project_swarm_settings
from swarmp2p.sandbox.host_channel import ScratchDirectory
from swarmp2p.sandbox.ipc import PREDICTION_INPUT_FILE
from swarmp2p.sandbox.prediction import (
    MISSING_PREDICT_FUNCTION_HINT,
    read_predictions_and_verdicts,
    tabulate_predictions,
)
from swarmp2p.sandbox.proxy_learner import SCRIPT_RESPONSE_TIMEOUT
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.sandbox.table_migration import migrate_tables
from swarmp2p.sandbox.untrusted_output import mark_model_error_text_as_untrusted
from swarmp2p.tables.script_label import with_script_label

if TYPE_CHECKING:
    from pandas import DataFrame

    from swarmp2p.adapters.boosted_model import BoostedModel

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

    def predict(
        self, table: str | Path, own: str | Path | None = None, *, name: str | None = None, keep: Sequence[str] = ()
    ) -> "DataFrame":
        """Predict for each row of a table. Nothing is trained.

        Each call starts the training script once. The default script's model needs neither it nor the training table.

        Args:
            table: A table file with the columns of `data.toml`. The label column may be absent.
            own: The `own.toml` that describes the table. By default it is the one beside the table, or else the site's.
            name: The built-in regression to apply, if the analyses have several. It needs only its own predictors.
            keep: The columns to copy to the output. By default these are the patient and record identifiers.

        Returns:
            One row for each row of the table, in order. The column `prediction` holds the most probable class or the
            predicted value. A classifier also has a column `probability_CLASS` for each class. The kept columns follow.
            The last column, `warning`, marks rows that are empty or far from this site's training data. A row with a
            cell that the data dictionary does not allow is marked too, and has no prediction. The default model
            also marks rows with a value that was left out of its training. If training failed, every row is marked.

        Raises:
            ConfigError: The table does not fit the data dictionary, or the script offers no prediction.
            SchemaMismatch: The model file does not belong to this script.
            LearnerFailed: The script failed, or returned invalid output.
        """
        if not isinstance(table, str | os.PathLike):
            raise ConfigError(
                f"Invalid type for `table`: expected a path, got {type(table).__name__}.",
                "Pass the path of a table file. Save a DataFrame first, as in `frame.to_csv('new.csv', index=False)`.",
            )
        from swarmp2p.tables.prediction_table import read_prediction_table
        from swarmp2p.tables.training_ranges import compare_with_training

        path = Path(table).expanduser()
        migrate_tables(self._runner.folder, self._runner.home)
        dictionary = with_script_label(self._read_dictionary(), self._program.files)
        settings = Path(own) if own else self._find_table_settings(path)
        read = partial(read_prediction_table, path, dictionary, settings, [keep] if isinstance(keep, str) else keep)
        if built_in := kind_of(self._program).load_builtin_model(self.path, name):
            new = read(built_in.columns)
            verdicts = compare_with_training(new.rows, self._read_analyzed_tables(dictionary, path))
            return new.annotate(built_in.predict(new.rows), verdicts)
        new = read([field for field in dictionary.fields if field.name != dictionary.label])
        boosted = self._read_boosted_model()
        if boosted is None:
            return new.annotate(*self._predict_in_script(new.rows, path))
        for omission in boosted.omissions_:
            _log.warning("%s", omission)
        all_rows = np.ones(len(new.rows), np.bool_)
        affected = [(f"{column} is empty in every row", all_rows) for column in new.find_empty_columns()]
        if self._needs_no_script(boosted, new.rows, dictionary):
            results = _predict_with_boosted_model(boosted, new.rows, self._read_analyzed_tables(dictionary, path))
            affected += boosted.find_affected_rows(new.rows)
        else:  # The script may transform the columns, so the affected rows are unknown.
            results = self._predict_in_script(new.rows, path)
        return new.annotate(*results, boosted.failures_, affected)

    def _read_boosted_model(self) -> "BoostedModel | None":
        from swarmp2p.adapters.boosted_model import read_boosted_model

        with suppress(SchemaMismatch, MalformedModel):  # The script may have another learner, or extend this one.
            return read_boosted_model(read_weights(self.path), read_schema(self.path).metadata)
        return None

    def _needs_no_script(self, model: "BoostedModel", rows: "DataFrame", dictionary: DataDictionary) -> bool:
        """Return whether the model takes the rows as they are. For another project's model, the script names the mismatch."""
        from swarmp2p.adapters.table_encoding import TableEncoder

        classes = [name for field in dictionary.fields if field.name == dictionary.label for name in field.categories]
        return (
            is_default_script(self._program.files.get(TRAINING_SCRIPT_FILE, b""))
            and model.inputs_ == TableEncoder.from_table(rows).names
            and [*map(str, model.classes_)] == classes
        )

    def _read_dictionary(self) -> DataDictionary:
        """Return the agreed dictionary, even while program/ holds a proposed change."""
        with closing(ScratchDirectory(self._runner.home / SCRATCH_DIR)) as scratch:
            (scratch.path / DATA_DICTIONARY_FILE).write_bytes(self._program.files[DATA_DICTIONARY_FILE])
            return read_data_dictionary(scratch.path / DATA_DICTIONARY_FILE)

    def _read_analyzed_tables(self, dictionary: DataDictionary, new: Path) -> list["DataFrame"]:
        """Return the site's table, if it is still readable. A built-in or default model can predict without it."""
        from swarmp2p.tables import reader

        folder = self._runner.folder
        with suppress(ConfigError), reader.silence_table_read_warnings():
            path = find_project_table(
                folder, [each.name for each in folder.own_data if each.resolve() == new.resolve()]
            )
            site = read_site_settings(own, dictionary) if (own := reader.find_site_settings(path)) else SiteSettings()
            return [reader.read_table(path, DataDictionary(dictionary.fields), replace(site, tolerates_codes=True))]
        return []

    def _predict_in_script(self, rows: "DataFrame", path: Path) -> tuple["DataFrame", NDArray[Any]]:
        from swarmp2p.tables.dataframe_serialization import write_table_json

        with closing(ScratchDirectory(self._runner.home / SCRATCH_DIR)) as scratch:
            write_table_json(rows, scratch.path / PREDICTION_INPUT_FILE)
            with self._runner.trial(self._program, self._terms, approved=True) as make_learner:
                learner = make_learner(keeps_output=False, new_rows=path.resolve())
                schema, weights = read_schema(self.path), learner.get_weights()
                with mark_model_error_text_as_untrusted():
                    require_weights_match_schema(schema, weights)
                personal = PersonalWeightsFile(self._runner.home, self._terms.contract)
                restore = (
                    personal.restore_latest if differs_from_best(self.path, self._runner.home) else personal.restore
                )
                if not personal.exists():
                    require_complete_model(self.path, "Predict at a site that has trained the model, with its home.")
                restore(LearnerCapabilities(learner))
                learner.set_weights(self.path)
                predictions = learner.predict(
                    scratch.path / PREDICTION_INPUT_FILE, partial(read_predictions_and_verdicts, rows=rows)
                )
        if predictions is None:
            raise ConfigError(
                "The training script does not provide a prediction function.", MISSING_PREDICT_FUNCTION_HINT
            )
        return predictions

    def _find_table_settings(self, table: Path) -> Path | None:
        """Return the site-specific data settings file (`own.toml`) next to the data file `table`, or else the one in
        the site's project.

        Log a warning if both exist and differ.
        """
        from swarmp2p.tables.reader import find_site_settings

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


def _predict_with_boosted_model(
    model: "BoostedModel", rows: "DataFrame", tables: Sequence["DataFrame"]
) -> tuple["DataFrame", NDArray[Any]]:
    """Return the predictions, and the comparison of the rows with the training tables that are still there."""
    from swarmp2p.tables.training_ranges import compare_with_training

    values = model.predict_proba(rows) if model.classes_ else model.predict(rows)
    predictions = tabulate_predictions([*map(str, model.classes_)] or None, values, len(rows))
    scaled = [
        ScaledColumn(name, table[name].mean(), column["mean"], column["deviation"])
        for table in tables
        for name, column in model.scaling_.iterrows()
    ]
    return rows[[]].assign(**predictions), compare_with_training(rows, tables, scaled)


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
    earlier_fit = describe_earlier_fit(runner.home)
    if earlier_fit and model is None and not (project / BEST_MODEL_FILE).is_file():
        raise ConfigError(
            "The current fit has no model, because it has not finished.",
            f"`swarmp2p status` shows its state. {earlier_fit}",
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
    path = find_final_model(project.path, runner.home) if model is None else Path(model).expanduser().absolute()
    if not path.is_file():
        raise ConfigError(
            f"Model file not found: {path}.",
            f"`swarmp2p run` writes {BEST_MODEL_FILE} when training is complete, so a fit that did not finish has none. "
            f"To use another model, such as the {BASELINE_MODEL_FILE} from `swarmp2p run --local-only`, pass it "
            "with --model.",
        )
    if terms.founded and programs.read_state().active_change is not None:
        _log.warning(
            "The training script was changed during training, and predictions use its latest version. If the "
            "change affected preprocessing, run `swarmp2p report` to check that the model was trained after the change."
        )
    return TrainedModel(path, runner, terms, program)
