"""The files of a new project with a training script from `templates/`."""

import re
from importlib import resources
from pathlib import Path

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import (
    DATA_DICTIONARY_FILE,
    DRAFT_MANIFEST_FILE,
    TRAINING_SCRIPT_DIR,
    TRAINING_SCRIPT_FILE,
)
from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import parse_data_dictionary_text
from swarmp2p.programs.project_dir import DATA_DIR

REQUIRED_MODULE_BY_FRAMEWORK = {
    name: name for name in ("numpy", "sklearn", "torch", "transformers", "lightning", "keras", "monai")
}
"""The module that must be installed for each framework name. Its training script template is `templates/train_NAME.py`."""
TABULAR_DATA_FRAMEWORKS = ("sklearn", "numpy", "torch")
"""The frameworks that accept `--data`. Their training scripts are templates/table_NAME.py."""
BOOSTING_TEMPLATE = "boosting"
"""The default for a table, which is the scikit-learn template with its trees enabled."""


def build_script_project_files(
    name: str, framework: str, data: Path | None, label: str | None
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the files of a project that trains with `framework`, keyed by path, and notes to show to the user."""
    has_trees = framework == BOOSTING_TEMPLATE
    framework = "sklearn" if has_trees else framework
    if data is not None and framework not in TABULAR_DATA_FRAMEWORKS:
        raise ConfigError(
            f"The {framework} template does not support --data.",
            f"Use --data with --for {' or '.join(TABULAR_DATA_FRAMEWORKS)}, or omit it and load your data in train.py.",
        )
    modules = REQUIRED_MODULE_BY_FRAMEWORK[framework], *["nibabel"] * (framework == "monai")
    require_package_extra_installed(framework, *modules)
    texts, notes = (
        (_build_synthetic_data_project_files(framework), ())
        if data is None
        else _build_tabular_data_project_files(framework, data, label)
    )
    if data is not None and framework == "sklearn":
        notes = (*notes, _configure_boosting(texts, has_trees=has_trees))
    texts[DRAFT_MANIFEST_FILE] = texts[DRAFT_MANIFEST_FILE].replace('"my-swarm"', toml_string(name))
    texts["README.md"] = texts["README.md"].replace("my-swarm", name)
    if framework == "monai":
        texts[DRAFT_MANIFEST_FILE] = _rename_metric(texts[DRAFT_MANIFEST_FILE], "Dice loss")
        command = "`python program/predict.py IMAGE.nii.gz LABELS.nii.gz` segments a new volume."
        texts["README.md"] = re.sub(r"`python predict\.py`.*", command, texts["README.md"])
        texts["README.md"] += "\n" + _read_project_template_file("README_monai.md")
    elif "predict.py" not in texts:
        command = "`swarmp2p predict NEW.csv --out predictions.csv` applies the trained model to new rows."
        texts["README.md"] = re.sub(r"`python predict\.py`.*", command, texts["README.md"])
    texts[f"{TRAINING_SCRIPT_DIR}/requirements.txt"] = _read_project_template_file("requirements.txt")
    texts["two_members.py"] = _read_project_template_file("two_members.py")
    return texts, notes


def _configure_boosting(texts: dict[str, str], *, has_trees: bool) -> str:
    """Adapt a project's files to `BoostingLearner`, and return a note on the model."""
    from swarmp2p.ml.boosting.schedule import MAX_ROUNDS

    texts[DRAFT_MANIFEST_FILE] = re.sub(
        r"# sync_interval is .*\nrounds = .*",
        "# The model takes one step per round. Training ends by itself, usually long before max_rounds.\n"
        f"rounds = {{ sync_interval = 1, max_rounds = {MAX_ROUNDS} }}",
        texts[DRAFT_MANIFEST_FILE],
    )
    if has_trees:
        return (
            "The script trains a linear model with boosted trees, and your partners will see your trees. With "
            "--for sklearn, it trains only the linear model."
        )
    script = f"{TRAINING_SCRIPT_DIR}/{TRAINING_SCRIPT_FILE}"
    texts[script] = re.sub(r"max_trees=\d+", "max_trees=0", texts[script])
    return "The script trains a linear model. Without --for, it adds boosted trees, which are often more accurate."


def _build_synthetic_data_project_files(framework: str) -> dict[str, str]:
    """Return the files of a project that trains on synthetic data, keyed by path."""
    sources = {
        f"{TRAINING_SCRIPT_DIR}/{TRAINING_SCRIPT_FILE}": f"train_{framework}.py",
        DRAFT_MANIFEST_FILE: DRAFT_MANIFEST_FILE,
        "README.md": "README.md",
    }
    if framework == "sklearn":  # This template trains on tables.
        sources |= {f"{TRAINING_SCRIPT_DIR}/{name}": name for name in (DATA_DICTIONARY_FILE, "made_up.csv")}
    elif framework == "monai":  # Partners need the same preprocessing to segment their volumes.
        sources[f"{TRAINING_SCRIPT_DIR}/predict.py"] = "predict_monai.py"
    else:
        sources["predict.py"] = f"predict_{framework}.py"
    return {path: _read_project_template_file(source) for path, source in sources.items()}


def _build_tabular_data_project_files(
    framework: str, data: Path, label: str | None
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the files of a project that trains on the table `data`, keyed by path, and notes to show to the user."""
    require_package_extra_installed("tables", "pandas")
    from swarmp2p.control.terms.summary import DEMO_SWARM_PURPOSE_TEXT, SWARM_PURPOSE_PLACEHOLDER_PREFIX
    from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table

    drafted = draft_data_dictionary_from_table(data, label)
    fields = {column.name: column for column in parse_data_dictionary_text(drafted.text).fields}
    classes = fields[drafted.label].categories
    if len(classes) == 1:
        raise ConfigError(
            f"The label column {drafted.label!r} in {data} has only one class.",
            "Use a table with at least two classes, or choose another column with --label.",
        )
    # The metric is "loss" for every task, so that only data.toml states the task. Unlike the AUC, the log loss exists at
    # a site that lacks a class. Unlike accuracy, it rewards calibrated risks.
    draft = _read_project_template_file(DRAFT_MANIFEST_FILE)
    texts = {
        f"{TRAINING_SCRIPT_DIR}/{TRAINING_SCRIPT_FILE}": _read_project_template_file(f"table_{framework}.py").replace(
            '"LABEL"', toml_string(drafted.label)
        ),
        f"{TRAINING_SCRIPT_DIR}/{DATA_DICTIONARY_FILE}": drafted.text,
        DRAFT_MANIFEST_FILE: draft.replace(
            DEMO_SWARM_PURPOSE_TEXT, f"{SWARM_PURPOSE_PLACEHOLDER_PREFIX}, on what data, and what for."
        ),
        "README.md": _read_project_template_file("README.md").replace("on made-up data", "on your table"),
    }
    task = f"classification with {len(classes)} classes" if classes else "regression"
    codes_hint = (
        f' If its numbers are codes for classes, replace its `unit` in {DATA_DICTIONARY_FILE} with type = "string" and '
        "a list of `categories`."
    )
    return texts, (
        *drafted.notes,
        f"The model predicts the column {drafted.label!r} ({task}).{'' if classes else codes_hint} To predict another "
        "column, create a new project with --label.",
        f"{DATA_DIR}/{data.name} is a link to your table. Review the column definitions in "
        f"{TRAINING_SCRIPT_DIR}/{DATA_DICTIONARY_FILE}, because your partners will receive that file.",
    )


def _rename_metric(draft: str, name: str) -> str:
    """Return the text of `draft.toml` with another loss as the swarm's metric."""
    return draft.replace('metric = { name = "loss"', f"metric = {{ name = {toml_string(name)}")


def _read_project_template_file(name: str) -> str:
    return resources.files("swarmp2p.project.templates").joinpath(name).read_text(encoding="utf-8")
