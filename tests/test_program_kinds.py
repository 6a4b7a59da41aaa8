"""The kinds of program, and the rule that no other code tells them apart."""

import re
from pathlib import Path

import pytest

import swarmp2p
from swarmp2p.cli.run_project import make_script_runner
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import BUILTIN_SCRIPT
from swarmp2p.project.reviews import program_kinds as project_kinds
from swarmp2p.studies.proposals import program_kinds as study_kinds

BUILTIN = {"analysis.toml": b"", "data.toml": b"", "train.py": BUILTIN_SCRIPT.encode()}
KIND_CHECK = re.compile(
    r"\b_?(is|has|runs|uses)_builtin_statistics|\b_?(is|runs|uses)_statistics"
    r"|ANALYSIS_FILE( not)? in\b|[=!]= (ANALYSIS_FILE|BUILTIN_SCRIPT)|ANALYSIS_FILE\)\.(exists|is_file)"
    r"|program_kinds(\.| import (\([^)]*|.*))(Script|Statistics|MigratedApp)\b|(isinstance|type)\(kind_(of|in)\("
)


@pytest.mark.integration
def test_only_the_kinds_recognize_a_statistics_program() -> None:
    checks = [
        (str(path), match[0])
        for path in Path(swarmp2p.__file__).parent.rglob("*.py")
        if path.name not in ("program_kinds.py", "statistics_program.py")
        for match in KIND_CHECK.finditer(path.read_text(encoding="utf-8"))
    ]
    assert checks == []


@pytest.mark.parametrize("code", [{"train.py": BUILTIN["train.py"] + b"\n"}, {"util.py": b""}])
def test_program_with_its_own_code_is_not_trusted_as_built_in(code: dict[str, bytes]) -> None:
    builtin, changed = TrainingScriptBundle(BUILTIN), TrainingScriptBundle(BUILTIN | code)
    for kinds in (project_kinds, study_kinds):
        assert type(kinds.kind_of(builtin)) is kinds.BuiltinStatistics
        assert type(kinds.kind_of(changed)) is kinds.Statistics
    assert study_kinds.kind_of(changed).policy_objections
    assert project_kinds.kind_of(builtin).replacement_warning(changed)
    assert not project_kinds.kind_of(builtin).replacement_warning(builtin)


def test_statistics_refuse_the_ranks_option_but_not_the_site_setting(tmp_path: Path) -> None:
    TrainingScriptBundle(BUILTIN).write(tmp_path / "program")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/own.toml").write_text("ranks = 2\n")
    arguments = ProjectDir(tmp_path), tmp_path / "me", False, 1.0
    assert make_script_runner(*arguments).rank_count == 1
    with pytest.raises(ConfigError, match="do not support --ranks"):
        make_script_runner(*arguments, ranks=2)
