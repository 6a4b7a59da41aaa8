"""`tools/compare_syntax_trees.py` accepts changed docstrings and reports every other change."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

TOOL = Path(__file__).parent.parent / "tools" / "compare_syntax_trees.py"
COMMAND = '@click.command("run")\ndef run():\n    "Help."\n'
EQUIVALENT = {
    "module.py": ('"Old."\nx = 1', "x = 1  # A comment."),
    "attribute.py": ('class A:\n    x: int\n    "Old."', 'class A:\n    "New."\n    x: int'),
    "ellipsis.py": ('async def f():\n    "Old."', "async def f(): ..."),
    "empty_class.py": ("class A:\n    pass", 'class A:\n    "New."'),
    "inside_command.py": (COMMAND + '    x = 1\n    "Old."', COMMAND + "    x = 1"),
}
DIFFERENT = {
    "command.py": (COMMAND, COMMAND.replace("Help", "Other help")),
    "group.py": ('@parent.group\ndef f():\n    "Help."', "@parent.group\ndef f(): ..."),
    "message.py": ('def f():\n    return "Old."', 'def f():\n    return "New."'),
    "name.py": ("old = 1", "new = 1"),
}


def commit(repository, files):
    for path in repository.glob("*.py"):
        path.unlink()
    for name, text in files.items():
        (repository / name).write_text(text, encoding="utf-8")
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    for arguments in (["init", "-q"], ["add", "-A"], ["commit", "-q", "-m", "Change files"]):
        subprocess.run([*git, *arguments], cwd=repository, check=True, capture_output=True)


def compare(repository, files, removed=(), added=()):
    commit(repository, {name: old for name, (old, _) in files.items()} | dict.fromkeys(removed, ""))
    commit(repository, {name: new for name, (_, new) in files.items()} | dict.fromkeys(added, ""))
    command = [sys.executable, TOOL, "HEAD~", "HEAD"]
    result = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)
    return result.returncode, result.stdout.splitlines()


def test_changed_docstrings_are_accepted(tmp_path):
    assert compare(tmp_path, EQUIVALENT) == (0, ["The syntax trees are the same apart from docstrings."])


def test_each_file_with_other_changes_is_named(tmp_path):
    assert compare(tmp_path, EQUIVALENT | DIFFERENT, removed=["removed.py"], added=["added.py"]) == (
        1,
        [
            "added.py: the file was added",
            *(f"{name}: the code differs" for name in DIFFERENT),
            "removed.py: the file was removed",
        ],
    )
