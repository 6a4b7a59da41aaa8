"""`--purpose` and `--data` replace the edits that a project with real data would need."""

import io
import tomllib

import pytest

from swarmp2p.cli.purpose import settle_purpose
from swarmp2p.control.terms.summary import SWARM_PURPOSE_PLACEHOLDER_PREFIX
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir

DRAFT = f'name = "heart"\npurpose = "{SWARM_PURPOSE_PLACEHOLDER_PREFIX}."  # A comment\n'
PURPOSE = 'Predict "Größe" \\1 from C:\\data.'


@pytest.fixture
def draft(tmp_path):
    (tmp_path / "draft.toml").write_text(DRAFT)
    return tmp_path / "draft.toml"


@pytest.mark.parametrize(("option", "typed"), [(PURPOSE, ""), (None, f"\n{PURPOSE}\n")])
def test_the_purpose_is_stored_verbatim_and_not_asked_again(draft, monkeypatch, option, typed):
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    settle_purpose(draft.parent, option)
    settle_purpose(draft.parent, None)
    assert tomllib.loads(draft.read_text()) == {"name": "heart", "purpose": PURPOSE}
    assert "# A comment" in draft.read_text()


@pytest.mark.parametrize(
    ("text", "option", "error"),
    [(DRAFT, None, "pass --purpose"), (DRAFT, " ", "empty"), ('purpose = """\nOld."""\n', "New.", "single line")],
)
def test_a_refused_purpose_leaves_the_draft_unchanged(draft, monkeypatch, text, option, error):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    draft.write_text(text)
    with pytest.raises(ConfigError, match=error):
        settle_purpose(draft.parent, option)
    assert draft.read_text() == text


def test_data_replaces_an_earlier_link_but_never_a_file(tmp_path):
    project, first, second = ProjectDir(tmp_path), tmp_path / "a.csv", tmp_path / "b.csv"
    (tmp_path / "data").mkdir()
    for file in (first, second, second):
        file.touch()
        project.link_data(file)
        assert [path.resolve() for path in project.own_data] == [file]
    with pytest.raises(ConfigError, match="already contains"):
        project.link_data(first, may_replace=False)
    first.replace(tmp_path / "data/b.csv")
    with pytest.raises(ConfigError, match=r"already contains b\.csv"):
        project.link_data(second)
