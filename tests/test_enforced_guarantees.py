"""Every statement that a `REVIEW.md` marks as enforced has a test that tries to violate it from another site."""

import ast
import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import BUILTIN_SCRIPT, statistics_merge_rule
from swarmp2p.project.reviews.privacy import privacy_guarantees_section
from swarmp2p.project.reviews.statistics import adapt_review_to_statistics
from swarmp2p.studies.proposals.review import STUDY_GUARANTEES
from swarmp2p.studies.proposals.validation_review import VALIDATION_GUARANTEES
from swarmp2p.testing.local_swarm import local_draft
from tests.statistics.programs import COHORT, DICTIONARY, NAMED_MODELS, REGRESSION, SURVIVAL

ROOT = Path(__file__).parents[1]
BOTH = (False, True)
NOT_IN_CI = re.compile(r"(?<!marks=)pytest\.mark\.(long|skip|skipif|xfail|external)\b|, long_cases\(")


def terms_for(sites: int, **changes: object) -> Manifest:
    founders = tuple(bytes([number + 1]) * 20 for number in range(sites))
    return replace(local_draft(founders, sites, 5, ()), min_updates=sites, **changes)


def training_review_lines() -> Iterator[str]:
    rules = ("weighted_mean/1", "weighted_mean/1;wire=masked", "weighted_mean/1;group=3;wire=masked")
    for rule, f, epsilon, public, sandboxed, in_study in product(rules, (0, 1), (None, 8), (None, *BOTH), BOTH, BOTH):
        terms = terms_for(4, rule=rule, f=f, epsilon=epsilon, public=public)
        yield from privacy_guarantees_section(terms, sandboxed=sandboxed, max_weight=1000, in_study=in_study)


def statistics_review_lines(folder: Path) -> Iterator[str]:
    (folder / "data").mkdir()
    analyses = (
        COHORT + REGRESSION + "site_effects = true\n" + SURVIVAL + NAMED_MODELS,
        COHORT + REGRESSION + "leave_one_site_out = true\n" + SURVIVAL + "stratified = false\n",
    )
    for sites, analysis, shares in product((2, 4), analyses, ("false", "true")):
        (folder / "data/own.toml").write_text(f"share_site_statistics = {shares}")
        files = {"train.py": BUILTIN_SCRIPT, "analysis.toml": analysis, "data.toml": DICTIONARY}
        program = TrainingScriptBundle({name: text.encode() for name, text in files.items()})
        terms = terms_for(sites, rule=statistics_merge_rule(sites))
        replaced = {"Data that leaves this site": [], "Enforced and unenforced guarantees": []}
        summary, sections = adapt_review_to_statistics([], replaced, ProjectDir(folder), program, terms)
        yield from (line for lines in (summary, *sections.values()) for line in lines)


@pytest.fixture(scope="module")
def review_lines(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    study = (f"| {statement} | Enforced |" for statement, _ in STUDY_GUARANTEES)
    return {
        *study,
        *VALIDATION_GUARANTEES,
        *training_review_lines(),
        *statistics_review_lines(tmp_path_factory.mktemp("site")),
    }


def statement_in(line: str) -> str:
    """Return the first cell of a table row, or all of any other line."""
    return line.removeprefix("| ").partition(" | ")[0]


def find_markers(source: str) -> Iterator[tuple[str, bool]]:
    """Yield the fragment of each `enforces` decorator in a module, and whether CI runs its test.

    Collecting the tests with pytest instead would import every ML framework.
    """
    body = ast.parse(source).body
    module_marks = [
        node for node in body if isinstance(node, ast.Assign) and ast.unparse(node).startswith("pytestmark")
    ]
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            runs = not any(NOT_IN_CI.search(ast.unparse(mark)) for mark in (*module_marks, *node.decorator_list))
            for mark in node.decorator_list:
                if ast.unparse(mark).startswith("pytest.mark.enforces("):
                    yield ast.literal_eval(mark.args[0]), runs


@pytest.fixture(scope="module")
def markers() -> set[tuple[str, bool]]:
    sources = (path.read_text() for folder in ("tests", "interop") for path in (ROOT / folder).rglob("test_*.py"))
    return {marker for source in sources if "mark.enforces" in source for marker in find_markers(source)}


def test_every_enforced_statement_has_a_test_in_ci(review_lines, markers):
    enforced = {statement_in(line) for line in review_lines if "Enforced" in line}
    assert enforced
    assert {text for text in enforced if not any(runs and fragment in text for fragment, runs in markers)} == set()


def test_every_marker_matches_a_statement(review_lines, markers):
    statements = {*map(statement_in, review_lines)}
    assert {fragment for fragment, _ in markers if not any(fragment in text for text in statements)} == set()


@pytest.mark.parametrize(
    ("prefix", "runs"),
    [
        ("@pytest.mark.parametrize('a', [1, *long_cases([2])])", True),
        ("@pytest.mark.parametrize('a', long_cases([2]))", False),
        ("@pytest.mark.long", False),
        ("pytestmark = [pytest.mark.long]", False),
    ],
)
def test_long_tests_do_not_count(prefix, runs):
    assert [*find_markers(f"{prefix}\n@pytest.mark.enforces('x')\ndef test_a(): ...")] == [("x", runs)]
