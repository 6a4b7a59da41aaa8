"""Users keep their copies of the templates across releases, so a template may use only public names."""

import ast
from pathlib import Path

import pytest

import swarmp2p
from tests.docs_support import supported

TEMPLATES = sorted((Path(swarmp2p.__file__).parent / "project/templates").glob("*.py"))


def find_private_names(source):
    """Return any library's names with a leading underscore, and the imports that the Python reference does not show."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name(id="self")):
                pass
            case ast.Attribute(attr=name) if name.startswith("_") and not name.endswith("__"):
                found.append(name)
            case ast.ImportFrom(module=str(module)) if module.startswith("swarmp2p"):
                found += [each.name for each in node.names if (module, each.name) not in supported()]
            case ast.ImportFrom(module=str(module)):
                found += [path for each in node.names if "._" in (path := f"{module}.{each.name}")]
            case ast.Import():
                found += [each.name for each in node.names if "._" in each.name or each.name.startswith("swarmp2p")]
    return found


@pytest.mark.parametrize("template", TEMPLATES, ids=lambda path: path.name)
def test_a_template_uses_no_private_name(template):
    assert find_private_names(template.read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    "source",
    ["model._flatten_layers()", "from swarmp2p.ml.rng import seed_all", "from torch import _C", "import swarmp2p.ml"],
)
def test_a_private_name_is_found(source):
    assert find_private_names(source)
