"""Three unequal sites fine-tune a pretrained model, and its export reproduces their validation scores without swarmp2p.

The texts are the quotations of Debian's package `fortunes`, with the topics of its files. The images are Zalando's
Fashion-MNIST. The smallest site has no training examples of one class.
"""

import json
import os
import random
import sysconfig
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import pytest
from huggingface_hub.constants import HF_HOME
from torchvision.utils import save_image

from examples.fashion.__main__ import load
from interop.support.cli_runner import Site, run_in_process
from swarmp2p.common.ports import free_ports
from tools.revisions import ROOT

pytestmark = pytest.mark.real_start

PROGRAMS = Path(__file__).parent
TOPICS = ["food", "law", "linux", "love", "sports", "startrek"]
GARMENTS = ["top", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "boot"]
ROWS = {"train0": 500, "train1": 250, "train2": 120, "validation0": 96, "validation1": 96, "validation2": 96}
DESCRIPTION_WARNINGS = ("does not record", "do not exchange", "are frozen", "at this site, but", "more outputs")


def partition(rows):
    rows = iter(rows)
    for name, count in ROWS.items():
        yield name, [(row, label) for row, label in islice(rows, count) if (name, label) != ("train2", 1)]


def write_texts(folder):
    files = (Path("/usr/share/games/fortunes", topic).read_text() for topic in TOPICS)
    rows = [(text, label) for label, file in enumerate(files) for text in file.split("\n%\n") if text.strip()]
    random.Random(0).shuffle(rows)
    for name, part in [*partition(rows), ("topics", TOPICS)]:
        (folder / f"{name}.json").write_text(json.dumps(part))
    return TOPICS


def write_images(folder):
    images, labels = load("t10k")
    for name, part in partition(zip(images, labels.tolist(), strict=True)):
        for garment in GARMENTS:
            (folder / name / garment).mkdir(parents=True)
        for number, (image, label) in enumerate(part):
            save_image(image, folder / name / GARMENTS[label] / f"{number}.png", normalize=True)
    return sorted(GARMENTS)


def open_site(stack, folder, code=ROOT):
    site = Site(stack, folder)
    # The Hub may be behind a proxy. Only the package comes from `code`, because the programs are in this checkout.
    packages = folder / ("current" if code == ROOT else "earlier")
    if not packages.exists():
        packages.mkdir()
        (packages / "swarmp2p").symlink_to(code / "swarmp2p")
    settings = {"HF_HOME": HF_HOME, "OMP_NUM_THREADS": "1", "PYTHONPATH": f"{packages}{os.pathsep}{ROOT}"}
    site.variables = os.environ | site.variables | settings
    assert str(packages) in site("python", "-c", "import swarmp2p; print(swarmp2p.__file__)")
    return site


def train(folder, task, codes, **terms):
    """Run a member with each of the source trees `codes`, and return their histories."""
    terms |= {"invite": [f"site{number}" for number in range(1, len(codes))], "listen": f"127.0.0.1:{free_ports(1)[0]}"}
    with ExitStack() as stack:
        commands = []
        for number, code in enumerate(codes):
            argument = commands[0].until(rf"ticket site{number} (\S+)\n")[1] if number else json.dumps(terms)
            site = open_site(stack, folder, code)
            commands.append(site.start("python", PROGRAMS / "member.py", task, number, argument))
        for command in commands:
            assert command.process.wait(900) == 0, command.said
            assert not any(words in command.said for words in DESCRIPTION_WARNINGS), command.said
    return [json.loads((folder / f"history{number}.json").read_text()) for number in range(len(codes))]


def predict_without_swarmp2p(folder, task):
    """Without the module `site`, Python does not find the editable installation, which the program asserts."""
    program = (
        f"import runpy, sys; sys.path.append({sysconfig.get_path('purelib')!r}); "
        f"runpy.run_path({str(PROGRAMS / 'predict.py')!r}, run_name='__main__')"
    )
    with ExitStack() as stack:
        open_site(stack, folder)("python", "-I", "-S", "-c", program, task)
    return json.loads((folder / "loaded.json").read_text())


@pytest.mark.parametrize("task", ["text", "images"])
def test_the_export_reproduces_each_sites_validation_loss(tmp_path, task):
    classes = (write_texts if task == "text" else write_images)(tmp_path)
    histories = train(tmp_path, task, [ROOT] * 3, rounds=4, sync_interval=10 if task == "text" else 16)
    exported = json.loads(run_in_process(tmp_path, "export", "--home", "site2", "--out-dir", "export", "--json"))
    loaded = predict_without_swarmp2p(tmp_path, task)
    validated = [history[str(exported["round"])]["loss"] for history in histories]
    size = sum(file.stat().st_size for file in (tmp_path / "export").iterdir())
    print(f"{task}: round {exported['round']}, {size / 1e6:.2f} MB, validated {validated}, loaded {loaded['scores']}")
    assert [each["loss"] for each in loaded["scores"]] == pytest.approx(validated, abs=1e-5)
    assert loaded["classes"] == classes
    assert exported["final"]
    assert min(each["accuracy"] for each in loaded["scores"]) > 0.5
