"""The examples and the project templates of 0.6.0 run with the current package."""

import shutil
from contextlib import ExitStack

import pytest

from interop.support.cli_runner import Site, complete_draft, edit, tickets_of, use_code
from swarmp2p.common.ports import free_ports
from tools.revisions import ROOT, checkout

pytestmark = pytest.mark.long

RELEASE = "116b3d5b"
UPGRADES = [
    ("new_data", "sync_interval=10\n", 'sync_interval=10, metric="AUC"\n'),
    ("new_data", "FIRST_YEAR_PATIENTS, ROUNDS = 8,", "FIRST_YEAR_PATIENTS, ROUNDS = 10,"),
    ("regions", "sync_interval=SYNC_INTERVAL\n", 'sync_interval=SYNC_INTERVAL, metric="accuracy"\n'),
]
"""The examples that meet a break in the changelog: a metric without a name, or a site with fewer than ten rows."""
ROUNDS = 2
TABLE = "swarmp2p/project/templates/made_up.csv"
SHORT_COMPARISON = f"""
import dataclasses, runpy, sys
from examples.trainers import comparison
compare = comparison.compare
comparison.compare = lambda recipe, *rest: compare(dataclasses.replace(recipe, rounds={ROUNDS}, pause_every=1), *rest)
runpy.run_module("examples." + sys.argv.pop(), run_name="__main__")
"""


@pytest.fixture(scope="module")
def released_code():
    with checkout(RELEASE) as tree:
        yield tree


@pytest.fixture(scope="module")
def examples_checkout():
    """A release's checkout, with the current package in place of its own."""
    with checkout(RELEASE) as tree:
        shutil.rmtree(tree / "swarmp2p")
        (tree / "swarmp2p").symlink_to(ROOT / "swarmp2p")
        for name in ("interop/__init__.py", "interop/support/programs.py"):  # The release's import private modules.
            shutil.copy(ROOT / name, tree / name)
        for name, old, new in UPGRADES:
            edit(tree / "examples" / name / "__main__.py", old, new)
        yield tree


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def terminal(stack, examples_checkout):
    site = Site(stack, examples_checkout)
    use_code(site, examples_checkout)
    return site


@pytest.mark.parametrize(
    "tests",
    [
        "interop/manual/test_examples.py -m long -k regions",
        "interop/manual/test_example_node.py",
        "interop/acceptance/embedding/accept_service.py",
    ],
)
def test_examples_pass_the_releases_own_tests(terminal, tests):
    terminal("python", "-m", "pytest", *tests.split())


@pytest.mark.parametrize(
    "tests",
    [
        "tests/adapters/test_examples.py",  # breast_cancer, fashion, heart, thyroid and the notebook
        "interop/manual/test_examples.py -m long -k new_data",
    ],
)
def test_pytorch_examples_pass_the_releases_own_tests(terminal, tests):
    terminal("python", "-m", "pytest", *tests.split())


@pytest.mark.parametrize(
    "command",
    [
        "by_site",
        f"digits --peers 2 --rounds {ROUNDS}",
        f"own_layers --policy own --content own --peers 2 --rounds {ROUNDS}",
        "survival",
    ],
)
def test_example_runs(terminal, command):
    assert "Traceback" not in terminal("python", "-m", *f"examples.{command}".split())


@pytest.mark.parametrize("name", ["chat", "lora", "notes", "pictures"])
def test_transformers_example_runs(terminal, name):
    assert "Traceback" not in terminal("python", "-c", SHORT_COMPARISON, name)
    assert (terminal.folder / f"{name}.png").stat().st_size > 0


class Project:
    """A project that the release creates, and that two sites with the current package train."""

    def __init__(self, stack, folder, released_code):
        self.north, self.south = Site(stack, folder / "north"), Site(stack, folder / "south")
        self._released = Site(stack, folder)
        use_code(self._released, released_code)
        (self.south.folder / "data").mkdir()

    def create(self, *options):
        self._released("new", self.north.folder, *options)

    def link_data(self, folder, name, path=""):
        for site in (self.north, self.south):
            (site.folder / "data" / name).symlink_to(folder / site.folder.name / path)

    def train(self, *accept_options):
        complete_draft(self.north.folder, ROUNDS)
        node = self.north.start("open", "south", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
        self.south("accept", *tickets_of(node, "south"), "--yes", "--folder", ".", *accept_options)
        output = self.south("run", "--listen", "127.0.0.1:0")
        assert output.count("included 2") == ROUNDS, output
        node.until("Saved the best model to")
        assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (self.north, self.south)}) == 1
        assert "Traceback" not in output + node.interrupt()


@pytest.fixture
def project(stack, tmp_path, released_code):
    return Project(stack, tmp_path, released_code)


@pytest.mark.needs("sandbox")
@pytest.mark.parametrize("framework", ["numpy", "sklearn", "torch", "transformers", "lightning", "keras"])
def test_template_trains_and_predicts(project, framework):
    project.create("--for", framework)
    project.train()
    if framework == "sklearn":
        project.north("predict", "program/made_up.csv", "--out", "predictions.csv")
        project.north("python", "two_members.py")
    else:
        project.north("python", "predict.py")


@pytest.mark.needs("sandbox")
@pytest.mark.parametrize("framework", ["numpy", "torch"])
def test_table_template_trains_and_predicts(project, framework, released_code):
    """The table model needs more rounds. test_released_objects.py and test_released_tables.py fit it."""
    table = released_code / TABLE
    project.create("--for", framework, "--data", table, "--label", "sick")
    project.train("--data", table)
    project.south("predict", table, "--out", "predictions.csv")


@pytest.mark.needs("sandbox")
def test_statistics_template_simulates(project, released_code):
    project.create("--for", "statistics", "--data", released_code / TABLE)
    project.north("simulate")


@pytest.mark.needs("sandbox")
def test_segmentation_example_trains_with_the_monai_template(project, terminal, tmp_path):
    terminal("python", "-m", "examples.segmentation", scans := tmp_path / "scans")
    project.create("--for", "monai")
    edit(project.north.folder / "program/train.py", "SYNTHETIC = True", "SYNTHETIC = False")
    for name in ("imagesTr", "labelsTr"):
        project.link_data(scans, name, name)
    project.train()
    project.south("python", "program/predict.py", scans / "south/new.nii.gz", "lesions.nii.gz")


@pytest.mark.needs("sandbox")
def test_pretrained_example_trains(project, terminal, tmp_path):
    terminal("python", "-m", "examples.pretrained", images := tmp_path / "images")
    project.create("--for", "torch")
    shutil.copy(terminal.folder / "examples/pretrained/train.py", project.north.folder / "program")
    project.link_data(images, "images")
    project.north("pretrained", "add", "timm/resnet18.a1_in1k")
    project.train()
