"""A table project names its label in the script and in the dictionary, and must train the one that it reports."""

import pandas as pd
import pytest

from swarmp2p import ConfigError
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.tabular.data_dictionary import parse_data_dictionary_text
from swarmp2p.tables.script_label import require_one_label, with_script_label
from tests.cli.in_process import swarmp2p


def create_project(tmp_path, framework, label):
    rows = range(120)
    columns = {
        "age": [40 + row % 37 for row in rows],
        "recur": [row % 2 for row in rows],
        label: [row % 3 == 0 for row in rows],
    }
    pd.DataFrame(columns).to_csv(tmp_path / "t.csv", index=False)
    assert swarmp2p(tmp_path, "new", "study", "--data", "t.csv", "--label", label, "--for", framework) == 0
    return tmp_path / "study"


def change_label(project):
    dictionary = project / "program/data.toml"
    lines = dictionary.read_text().splitlines()
    dictionary.write_text("\n".join('label = "recur"' if line.startswith("label = ") else line for line in lines))
    return TrainingScriptBundle.read(project / "program").files


@pytest.mark.parametrize(("framework", "label"), [("sklearn", "death"), ("numpy", 'Tod "früh"'), ("torch", "died?")])
def test_a_label_that_only_the_dictionary_changes_is_refused(tmp_path, framework, label):
    project = create_project(tmp_path, framework, label)
    require_one_label(TrainingScriptBundle.read(project / "program").files)
    files = change_label(project)
    with pytest.raises(ConfigError, match=r"train\.py predicts .* is 'recur'"):
        require_one_label(files)
    assert with_script_label(parse_data_dictionary_text(files["data.toml"].decode()), files).label == label


@pytest.mark.integration
@pytest.mark.parametrize("command", ["simulate", "check", "run --local-only"])
def test_commands_name_both_labels(tmp_path, capsys, command):
    project = create_project(tmp_path, "sklearn", "death")
    change_label(project)
    assert swarmp2p(project, *command.split()) != 0
    assert "predicts the column 'death', but" in "".join(capsys.readouterr())
