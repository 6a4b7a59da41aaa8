"""The manual matches the code. tests/reader runs its code blocks and compares their output."""

import ast
import json
import re
from collections.abc import Iterator
from dataclasses import fields
from functools import cache
from pathlib import Path

import pytest

import swarmp2p
from swarmp2p.control.terms.manifest_schema import DEFAULT_TIMEOUTS, MANIFEST_SCHEMA
from swarmp2p.core import eip712
from swarmp2p.core.config import PeerSettings
from tests.docs_support import ON_EACH_CHANGE, blocks_to_follow, follow, rows, supported
from tests.long_runs import long_cases
from tests.reader.blocks import ROOT, blocks_of
from tests.reader.following import read_toml

pytestmark = pytest.mark.manual

PAGES = [
    ROOT / "README.md",
    ROOT / "SECURITY.md",
    ROOT / "examples" / "node" / "README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
ELSEWHERE = {
    f"docs/{name}.md"
    for name in (
        "tutorials/manual-setup",
        "tutorials/validators",
        "guides/operations/rewards",
        "guides/operations/membership",
        "guides/operations/monitoring",
        "guides/operations/migrate-a-contract",
        "guides/operations/chains",
    )
}
"""Pages that need minutes or the validator: interop/manual/test_docs.py and `make accept-validators` follow them."""
UNTRIED = {
    "README.md": "`make accept-deploy` runs the installation in a minimal Debian, and "
    "`make accept-embedding` runs the Python example on three hosts",
    "docs/guides/training/boosting.md": "it needs the reader's table: interop/apps/test_predict.py runs the commands",
    "docs/guides/training/non-iid-data.md": "it needs the reader's model: the page's simulation makes the same call",
    "docs/guides/results/statistics.md": "`make accept-statistics` analyzes the colon trial",
    "docs/guides/operations/containers.md": "`make accept-deploy` installs Podman and runs the page's commands",
    "docs/guides/advanced/simulate-at-scale.md": "`make accept-deploy` runs the commands in network namespaces",
    "docs/reference/protocol/peer-tests.md": "it needs the reader's peer: `make accept-peers` tests our own",
    "docs/reference/protocol/device-tests.md": "it needs the reader's device: `make accept-devices` tests our own",
    "docs/reference/releases.md": "it needs the reader's test: tests/peer/hosting/test_releases.py makes the same calls",
    "docs/install.md": "`make accept-packaging` and `make accept-pip` add the package to an app, and "
    "`make accept-deploy` runs the other commands in a minimal Debian",
    "docs/guides/operations/run-a-node.md": "no suite adds users and services to its machine: "
    "tests/mistakes/test_chain.py has the exit codes",
    "docs/guides/results/dashboard.md": "its commands go on for ever on a swarm that is there: "
    "tests/cli/test_dashboard_command.py has one",
    "docs/guides/results/site-evaluation.md": "it needs a swarm that has ended: interop/apps/test_by_site.py "
    "has one, and prints its report",
    "docs/guides/results/compare-runs.md": "it needs three sites: interop/apps/test_validation_site.py runs the command",
    "docs/guides/operations/clusters.md": "it needs Slurm: interop/acceptance/deploy/accept_slurm.py has a cluster",
    "docs/guides/training/migrate-from-flower.md": "`make accept-migration` installs Flower and follows the page",
    "docs/guides/training/migrate-from-nvflare.md": "`make accept-migration` installs NVFlare and follows the page",
    "docs/guides/results/experiment-tracking.md": "`make accept-tracking` installs MLflow and Weights & Biases, "
    "and runs them",
    "docs/guides/training/migrate-from-hpe.md": "HPE's script is not ours to carry: "
    "tests/adapters/test_hpe_swarm_learning_arguments.py has the call",
    "docs/guides/operations/chains.md": "Besu is in no package registry, and interop/control/test_geth_dev.py "
    "runs `geth --dev`. `make accept-validators` installs the wheel",
}
"""The pages that have `untried` blocks, each with the reason."""


FOLLOWED = [
    name
    for page in PAGES
    if (name := str(page.relative_to(ROOT))) not in {*ELSEWHERE, *ON_EACH_CHANGE} and blocks_to_follow(name)
]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_code_block_is_runnable_or_has_a_listed_exemption(page: Path) -> None:
    for block in blocks_of(page):
        assert block.problem is None, f"{block} {block.problem}"
        assert "untried" not in block.marks or block.page in UNTRIED, f"{block} is untried, and nobody says why"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_toml_blocks_parse_as_parts_of_a_draft(page: Path) -> None:
    """This includes the pages that are not run on each change."""
    for block in blocks_of(page):
        if block.language == "toml" and block.file is None and "untried" not in block.marks:
            read_toml(block)


@pytest.mark.parametrize("page", long_cases(FOLLOWED))
def test_page_commands_produce_the_documented_output(page: str, tmp_path: Path) -> None:
    follow(page, tmp_path / "folder")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_relative_links_and_anchors_resolve(page: Path) -> None:
    text = re.sub(r"^```.*?^```$|`[^`\n]*`", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if "://" not in target:
            path, _, heading = target.partition("#")
            there = (page.parent / path).resolve() if path else page
            assert there.exists(), f"{page.name} links to {target}"
            assert not heading or heading in headings(there), f"{page.name} links to {target}"


@cache
def headings(page: Path) -> set[str]:
    """Return the anchors that Markdown hosts generate for a page's headings."""
    titles = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.integration
def test_troubleshooting_messages_exist_in_the_source() -> None:
    """A message is a code span that contains a space and is in the first column of a table."""
    said = "\n".join(messages())
    rows = re.findall(
        r"^\| (.*?) "
        r"\|",
        (ROOT / "docs/guides/operations/troubleshooting.md").read_text(encoding="utf-8"),
        re.MULTILINE,
    )
    quoted = [text for row in rows for text in re.findall(r"`([^`]* [^`]*)`", row)]
    assert len(quoted) > 30
    for text in quoted:
        pattern = "[^\n]*".join(map(re.escape, text.strip("…").split("…")))
        assert re.search(pattern, said), f"nothing says {text!r}"


def messages() -> Iterator[str]:
    """Yield every string in the package's source, with … for interpolated values."""
    for path in (ROOT / "swarmp2p").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.JoinedStr):
                yield "".join(str(part.value) if isinstance(part, ast.Constant) else "…" for part in node.values)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield re.sub(r"%\w", "…", node.value)


def test_exported_names_and_documented_imports_are_in_the_api_reference() -> None:
    named = {("swarmp2p", name) for name in swarmp2p.__all__}
    for page in PAGES:
        for module, names in re.findall(
            r"^from (swarmp2p[\w.]*) import (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE
        ):
            named |= {(module, name.strip()) for name in names.split(",")}
    assert named - supported() == set()


@pytest.mark.parametrize(
    "name",
    [
        "guides/training/migrate-from-hpe",
        "guides/training/jax",
        "guides/training/keras",
        "guides/training/lightning",
        "guides/training/numpy",
        "guides/training/pytorch",
        "guides/training/scikit-learn",
        "guides/training/transformers",
        "guides/training/xgboost",
    ],
)
def test_framework_guide_adds_at_most_five_lines_to_a_script(name: str) -> None:
    (diff,) = (block.body for block in blocks_of(ROOT / "docs" / f"{name}.md") if block.language == "diff")
    added = re.findall(r"^\+(?!\+\+ ).*\S", diff, re.MULTILINE)
    assert 0 < len(added) <= 5


def test_no_table_is_wrapped_like_a_paragraph() -> None:
    lines = [line for page in PAGES for line in page.read_text(encoding="utf-8").splitlines()]
    assert not [line for line in lines if "|---|" in line and line.strip("|-: ")]


def test_make_targets_exist() -> None:
    rules = (ROOT / "Makefile").read_text() + (ROOT / "tools/long-runs.mk").read_text()
    targets = set(re.findall(r"^([\w.-]+):", rules, re.MULTILINE))
    for page in PAGES:
        for target in re.findall(r"`make ([\w.-]+)", page.read_text(encoding="utf-8")):
            assert target in targets, f"{page.name}: make {target}"


def test_protocol_page_defaults_match_the_code() -> None:
    defaults = {
        name: key.default
        for keys in MANIFEST_SCHEMA.values()
        for name, key in keys.items()
        if not callable(key.default)
    }
    defaults |= DEFAULT_TIMEOUTS | {field.name: field.default for field in fields(PeerSettings)}
    checked = set()
    for row in rows("reference/protocol.md", "## 2. Configuration"):
        (key, default) = row[1:3] if len(row) == 4 else row[:2]
        key, value = key.strip("`"), default.split(" ")[0].strip("`;")
        if defaults.get(key) is not None or (key in defaults and not value):
            assert value == ("" if defaults[key] is None else str(defaults[key]).lower()), key
            checked.add(key)
    assert checked > {field.name for field in fields(PeerSettings)}
    assert {"rule", "leaders", "max_rounds", "abandon_after"} <= checked


def test_the_protocol_has_the_signed_types() -> None:
    shown = {row[0].strip("`").encode() for row in rows("reference/protocol.md", "## 7. Messages")}
    assert shown == {
        value for name, value in vars(eip712).items() if name.endswith("_TYPE_STRING") and name != "DOMAIN_TYPE_STRING"
    }


def test_documented_gas_matches_the_contract_snapshots() -> None:
    measured = json.loads((ROOT / "contracts" / "snapshots" / "Swarm.json").read_text())
    table = rows("reference/benchmarks.md", "## Gas")
    assert len(table) == 3
    for members, *gas in table:
        assert gas == [measured[f"{what}_{members}"] for what in ("submit", "submitSealing", "finalize")]


def test_picture_of_biased_sites_shows_the_documented_means() -> None:
    tasks = [row for row in rows("reference/benchmarks.md", "## Biased sites") if row[1] == "accuracy"][:21]
    pooled, fedavg, auto = (sum(float(row[column].split("/")[0]) for row in tasks) / 21 for column in (3, 4, 5))
    picture = (ROOT / "docs/biased-sites.svg").read_text(encoding="utf-8")
    *means, alone = re.findall(r">(\d+\.\d)%<", picture)
    assert [*map(float, means)] == pytest.approx([pooled, auto, fedavg], abs=0.1)
    assert f"own models average {alone}." in (ROOT / "docs/reference/benchmarks.md").read_text(encoding="utf-8")


def test_the_audit_page_has_every_key_of_the_report() -> None:
    code = (
        (ROOT / "swarmp2p" / "control" / "audit" / "report.py")
        .read_text(encoding="utf-8")
        .partition("def report_to_json")[2]
    )
    assert code
    page = (ROOT / "docs/guides/results/audit.md").read_text(encoding="utf-8")
    assert [key for key in re.findall(r'"(\w+)":', code) if f"`{key}`" not in page] == []


def test_every_page_is_linked_from_another() -> None:
    linked = {
        (page.parent / target).resolve()
        for page in PAGES
        for target in re.findall(r"\]\(([^)#\s]+\.md)", page.read_text(encoding="utf-8"))
    }
    assert {page for page in PAGES if page not in linked} <= {ROOT / "README.md"}
