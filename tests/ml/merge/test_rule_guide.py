"""docs/concepts/aggregation.md: its rule works in the registry, with every wire, and its tables are right."""

import importlib.util
import random
import re
import sys
from pathlib import Path

import numpy as np
import pytest

from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge import registry
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
from swarmp2p.ml.merge.registry import BUILTIN_RULES, rule_from_draft, rule_from_id
from swarmp2p.ml.merge.rule import MAX_PARALLEL_AGGREGATORS, Rule
from tests.ml.merge.files import MIXED, begin, merge_file, merged_values
from tests.ml.merge.noise_files import file_with
from tests.reader.blocks import ROOT, blocks_of

PAGE = ROOT / "docs/concepts/aggregation.md"
GUIDE = PAGE.read_text(encoding="utf-8")


@pytest.fixture
def lookahead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Rule:
    """Load and register the guide's example rule."""
    (code,) = (block.body for block in blocks_of(PAGE) if block.file == "lookahead.py")
    path = tmp_path / "lookahead.py"
    path.write_text(code, encoding="utf-8")
    spec = importlib.util.spec_from_file_location("guide_lookahead", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "guide_lookahead", module)
    spec.loader.exec_module(module)
    monkeypatch.setattr(registry, "BUILTIN_RULES", {**BUILTIN_RULES, module.Lookahead.NAME: module.Lookahead})
    return rule_from_draft("lookahead")


def test_example_rule_has_an_id_and_computes_the_documented_result(lookahead: Rule) -> None:
    assert rule_from_id("lookahead/1;alpha=0.5").id == lookahead.id
    vectors, head = [[1.0, 4.0], [3.0, 8.0]], [0.0, 2.0]
    assert list(merged_values(rule_from_draft("lookahead;alpha=0.25"), vectors, [1, 3], [head])) == [0.625, 3.25]


@pytest.mark.integration
@pytest.mark.parametrize("wire", sorted(UPDATE_CODECS_BY_NAME))
def test_example_rule_works_with_every_codec_and_chunk_order(lookahead: Rule, wire: str) -> None:
    rule, model = rule_from_draft(f"lookahead;wire={wire}"), canonical_model_file_schema(MIXED)
    files = [file_with(rule.update_schema(model), 50 * member) for member in range(4)]
    heads = [file_with(model, 999)]
    whole = merge_file(rule, model, files, [1, 2, 3, 4], heads)
    order = list(range(model.chunks))
    random.Random(1).shuffle(order)
    for index in order:
        assert begin(rule, model, files, [1, 2, 3, 4], heads).chunk(index) == whole[index * CHUNK_SIZE :][:CHUNK_SIZE]
    tensor = model.by_name()["F32.0"]
    values = np.frombuffer(whole[tensor.start : tensor.stop], np.float32)
    assert np.isfinite(values).all()


def test_the_table_of_rules_is_complete_and_right() -> None:
    rows = {}
    table = GUIDE[GUIDE.index("## Which one") : GUIDE.index("The [benchmarks]")]
    for line in re.findall(r"^\| (`\w+`(?:, `\w+`)*) \| (.*) \|$", table, re.MULTILINE):
        for name in re.findall(r"`(\w+)`", line[0]):
            rows[name] = [cell.strip() for cell in line[1].split("|")]
    assert set(rows) == set(BUILTIN_RULES)
    for name, rule in BUILTIN_RULES.items():
        made, cells = rule_from_draft(name), rows[name]
        assert cells[2] == {1: "1", MAX_PARALLEL_AGGREGATORS: "any"}[made.max_leaders]
        for parameter in rule.PARAMETERS:
            shown = re.search(rf"`{parameter.name}` ([0-9.e-]+)", cells[1])
            assert shown is not None
            assert float(shown[1].rstrip(".")) == parameter.default
        heads = 2 if "two heads" in cells[3] else 1 if "head" in cells[3] else 0
        assert heads == made.heads


def test_the_table_of_wires_is_complete_and_right() -> None:
    seen = set()
    model = canonical_model_file_schema([("w", "F32", (1_000_000,))])
    for names, percent in re.findall(r"^\| ((?:`\w+`(?:, )?)+) \| [^|]* \| ([\d.]+) % \|$", GUIDE, re.MULTILINE):
        for name in re.findall(r"`(\w+)`", names):
            rule = rule_from_draft(f"weighted_mean;wire={name}")
            size = rule.wire.sent(rule.update_schema(model))
            assert abs(100 * size / model.size - float(percent)) < 1
            seen.add(name)
    assert seen == {name.partition(".")[0] for name in UPDATE_CODECS_BY_NAME}
