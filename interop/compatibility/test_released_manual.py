"""The programs in the manual of 0.6.0 run with the current package, after the upgrade steps that the changelog lists.

Pages whose programs have not changed since are left to `make accept-manual`.
"""

import subprocess
from contextlib import ExitStack
from dataclasses import replace

import pytest

from interop.support.cli_runner import Site
from tests.docs_support import ON_EACH_CHANGE
from tests.reader.blocks import ROOT, blocks_in, blocks_of
from tests.reader.following import reader_in
from tests.test_docs import FOLLOWED

pytestmark = [pytest.mark.long, pytest.mark.manual]

RELEASE = "116b3d5b"
BARE_NUMBER = "Return a bare number from `evaluate`"
CROSS_ENTROPY = "torch.nn.functional.cross_entropy(model.eval()(x[test_rows].to(device)).cpu(), y[test_rows])"
DISTANCE = 'abs(weights["mean"][0] - numbers.mean())'
UPGRADES = {
    "docs/guides/advanced/nested-swarms.md": (
        "Use a metric of an unknown name",
        {
            "--inner-rounds 2 --rounds 1": "--inner-rounds 2 --rounds 1 --maximize",
            "timing = { interval = 1 }": 'timing = { interval = 1 }\nmetric = { name = "mean", direction = "maximize" }',
        },
    ),
    "docs/guides/training/multi-gpu.md": (BARE_NUMBER, {CROSS_ENTROPY: f'{{"loss": {CROSS_ENTROPY}}}'}),
    "docs/guides/training/privacy.md": (
        "Pass a `PrivacyBudget` without an epsilon",
        {"privacy.epsilon = 8\nEND": "END", "max_rounds = 10 }": "max_rounds = 10 }\nprivacy.epsilon = 8"},
    ),
    "docs/guides/training/scikit-learn.md": (
        BARE_NUMBER,
        {"members=2, rounds=2)": 'members=2, rounds=2, metric="accuracy")'},
    ),
    "docs/guides/training/training-script.md": (BARE_NUMBER, {DISTANCE: f'{{"loss": {DISTANCE}}}'}),
}
"""For each page with a listed break, the changelog's words for it, and the replacements that its step asks for."""


def list_programs(blocks):
    return [block.body for block in blocks if block.language != "text" and not block.marks & {"untried", "picture"}]


def read_released_blocks(page):
    """A page that the release lacks has none."""
    shown = subprocess.run(["git", "show", f"{RELEASE}:{page}"], cwd=ROOT, capture_output=True, text=True)
    return [*blocks_in(shown.stdout, page)]


def test_the_readmes_three_sites_end_with_one_accurate_model(tmp_path):
    program = next(block.body for block in read_released_blocks("README.md") if block.language == "python")
    (tmp_path / "digits.py").write_text(program.replace("home=home,", 'home=home, listen="127.0.0.1:0",'))
    with ExitStack() as stack:
        site = Site(stack, tmp_path)
        founder = site.start("python", "digits.py", 0)
        tickets = founder.until(r"(?m)^(\S{40,})\n(\S{40,})\n").groups()
        members = [site.start("python", "digits.py", number, ticket) for number, ticket in enumerate(tickets, 1)]
        results = [each.until(r"model (\w+), accuracy ([\d.]+)\n") for each in (founder, *members)]
    assert len({result[1] for result in results}) == 1
    assert min(float(result[2]) for result in results) > 0.85


@pytest.mark.parametrize("page", [*FOLLOWED, *ON_EACH_CHANGE])
def test_page_still_runs(page, tmp_path):
    released = read_released_blocks(page)
    current = [*blocks_of(ROOT / page)]
    if list_programs(released) in ([], list_programs(current)):
        pytest.skip("The release has the same programs, or none.")
    listed_break, replacements = UPGRADES.get(page, ("", {}))
    assert listed_break in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    for old, new in replacements.items():
        assert any(old in block.body for block in released)
        released = [replace(block, body=block.body.replace(old, new)) for block in released]
    outputs = {block.body for block in current}  # Messages and figures may have changed.
    with reader_in(tmp_path) as reader:
        reader.follow([block for block in released if block.language != "text" or block.file or block.body in outputs])
