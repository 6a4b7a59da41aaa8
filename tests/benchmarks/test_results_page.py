"""The page of benchmarks matches benchmarks/results/, and its generator refuses incomplete results."""

import importlib
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]
INDEX = """
introduction = "Results."
subjects = ["speed"]
machines.laptop = { name = "Laptop", text = "Two cores." }
"""
TABLE = """
[[table]]
heading = "Round time"
text = "Four peers merge a model."
command = "make bench"
machine = "laptop"
columns = ["Size", "Time"]
rows = [["1 MB", "0.50 s"]]
"""


@pytest.fixture
def generator(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(ROOT / "tools" / "docs")
    return importlib.import_module("benchmark_page")


def write_results(folder: Path, tables: str) -> Path:
    (folder / "index.toml").write_text(INDEX, encoding="utf-8")
    (folder / "speed.toml").write_text(tables, encoding="utf-8")
    return folder


def test_the_page_is_up_to_date(generator: ModuleType) -> None:
    ((page, text),) = generator.render_pages().items()
    assert page.read_text(encoding="utf-8") == text, "Run `python3 tools/docs/benchmark_page.py`."


def test_each_table_has_its_command_and_machine(generator: ModuleType, tmp_path: Path) -> None:
    body = (
        "Four peers merge a model.\n\n**Command:** `make bench`.\n**Machine:** [Laptop](#machines).\n\n"
        "| Size | Time |\n|---|---|\n| 1 MB | 0.50 s |\n"
    )
    page = generator.render(write_results(tmp_path, TABLE + TABLE.replace("Round time", "Overhead")))
    assert page.endswith(f"* **Laptop:** Two cores.\n\n## Round time\n\n{body}\n### Overhead\n\n{body}")


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('command = "make bench"', "", "lacks these keys: command"),
        ('"make bench"', '""', "lacks these keys: command"),
        ('machine = "laptop"', "", "lacks these keys: machine"),
        ('"laptop"', '"server"', "must name one machine"),
        ('"laptop"', '["laptop", "laptop"]', "must name one machine"),
        ("columns =", 'note = "A caveat."\ncolumns =', "has unknown keys: note"),
        (', "0.50 s"', "", "needs one string for each column"),
        ('"0.50 s"', "0.50", "needs one string for each column"),
    ],
)
def test_a_malformed_table_is_refused(generator: ModuleType, tmp_path: Path, old: str, new: str, problem: str) -> None:
    with pytest.raises(SystemExit, match=f"'Round time' in speed.toml {problem}"):
        generator.render(write_results(tmp_path, TABLE.replace(old, new)))


def test_a_file_that_the_index_omits_is_refused(generator: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "memory.toml").write_text(TABLE, encoding="utf-8")
    with pytest.raises(SystemExit, match="differ from the files beside it: memory"):
        generator.render(write_results(tmp_path, TABLE))
