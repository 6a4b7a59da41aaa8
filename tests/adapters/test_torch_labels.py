"""Class folders that shift a site's labels are refused, and correct programs with other folders are left alone."""

from itertools import count

import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset

from swarmp2p import TorchLearner, load_weights
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_schema, require_weights_match_schema
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata, compare_model_metadata
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.adapters.mistaken_sites import Site
from tests.cli.released_homes import ARCHIVES

CLASSES = ["cat", "dog", "fox"]


@pytest.fixture
def folders(tmp_path):
    numbers = count()
    return lambda *classes, **options: Site(tmp_path / str(next(numbers)), classes).images(**options)


def learner(dataset, outputs=3, **options):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, outputs))
    return TorchLearner(model, DataLoader(dataset), lambda *_: None, **options)


def join(founder, member):
    require_weights_match_schema(infer_weights_schema(founder.get_weights()), member.get_weights())


def test_a_swarm_refuses_a_missing_folder_behind_a_split(folders):
    south = learner(Subset(ConcatDataset([folders("cat", "fox")]), [0]))
    with pytest.raises(SchemaMismatch, match=r"'fox' has the label 1 at this site, but 2 .* This site lacks 'dog'"):
        run_memory_swarm({"north": learner(folders(*CLASSES)), "south": south}, rounds=1)


def test_a_founder_without_a_folder_is_named(folders):
    with pytest.raises(SchemaMismatch, match="founder's dataset lacks 'dog'"):
        join(learner(folders("cat", "fox")), learner(folders(*CLASSES)))


def test_declaring_all_classes_does_not_hide_a_missing_folder(folders):
    founder = learner(folders("cat", "fox"), classes=CLASSES)
    with pytest.raises(SchemaMismatch, match="This site lacks 'dog'"):
        join(founder, founder)


@pytest.mark.parametrize(
    ("own", "problem"), [(["fox", "owl"], "label 0 at this site, but 1"), (["elk", "owl"], "label 0 stands for")]
)
def test_sites_that_all_lack_classes_are_refused_without_sending_their_names(folders, own, problem):
    founder = learner(folders("cat", "fox"), outputs=16)
    assert b"fox" not in infer_weights_schema(founder.get_weights()).head
    with pytest.raises(SchemaMismatch, match=problem + r".*pass classes=\[\]"):
        join(founder, learner(folders(*own), outputs=16))
    join(founder, learner(folders(*own), outputs=16, classes=[]))


def test_folders_with_other_names_are_refused(folders):
    with pytest.raises(SchemaMismatch, match="stands for the class 'cancer' at this site, but for 'benign'"):
        join(learner(folders("benign", "malignant"), outputs=2), learner(folders("cancer", "healthy"), outputs=2))


def test_the_only_folder_of_unlabeled_images_may_have_any_name(folders, caplog):
    join(learner(folders("north"), outputs=16), learner(folders("south"), outputs=16))
    assert "The label 0 stands for" in caplog.text


def test_too_few_folders_are_reported_if_the_swarm_has_no_classes(folders, caplog):
    join(learner([0]), learner(folders("cat", "fox")))
    assert "has 2 classes, but the model has more outputs" in caplog.text


def test_correct_programs_get_no_warning(folders, caplog):
    renumbered = folders("cat", "fox")
    renumbered.samples = [(path, 2 * label) for path, label in renumbered.samples]
    mapped = folders("fox")
    mapped.class_to_idx = {"fox": 2}
    mapped.samples = [(path, 2) for path, _ in mapped.samples]
    complete = learner(folders(*CLASSES))
    for other in (
        learner(folders("cat", "dog")),
        learner(folders("Cat", "Dog", "Fox")),
        learner(folders("cat", "fox", target_transform=lambda label: 2 * label)),
        learner(folders("cat", "fox"), classes=[]),
        learner(folders("0", "1", "2")),
        learner(renumbered),
        learner(mapped),
        learner([0]),
        learner([0], classes=CLASSES),
    ):
        join(complete, other)
        join(other, complete)
    join(*(learner(folders(*classes), share="0.*") for classes in (CLASSES, ["dog", "fox", "owl"])))
    join(*(learner(folders("0", "1", "2"), classes=CLASSES) for _ in range(2)))
    assert not caplog.messages


def test_released_labels_and_lookups_are_compared(caplog):
    swarm = read_schema(ARCHIVES / "descriptions/labels-1.safetensors").metadata
    compare_model_metadata(WeightsWithMetadata({}, labels=CLASSES, lookups=[["purr", "bark"]]).metadata, swarm)
    assert not caplog.messages
    for other in ({"labels": CLASSES[::-1]}, {"lookups": [["bark", "purr"]]}):
        with pytest.raises(SchemaMismatch):
            compare_model_metadata(WeightsWithMetadata({}, **other).metadata, swarm)


def test_weights_from_a_home_keep_their_description_through_a_plain_pytorch_checkpoint(folders, tmp_path):
    run_memory_swarm({"north": learner(folders(*CLASSES), send_small_groups=True)}, folder=tmp_path, rounds=1)
    torch.save(load_weights(tmp_path / "north"), tmp_path / "model.pt")
    weights = torch.load(tmp_path / "model.pt", weights_only=True)
    other = learner(folders("cat", "fox"))
    with pytest.raises(SchemaMismatch, match="lacks 'dog'"):
        other.set_weights(weights)
    other.set_weights(dict(weights))
    assert other.model[1].weight.equal(weights["1.weight"])


def test_the_float_layers_of_a_quantized_base_are_compared():
    def quantized(seed):
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Embedding(4, 2).requires_grad_(False), torch.nn.Linear(2, 3))
        model.packed = torch.nn.Parameter(torch.zeros(4, dtype=torch.uint8), requires_grad=False)
        return TorchLearner(model, [0], print, weight=1, share="trainable")

    join(quantized(0), quantized(0))
    with pytest.raises(SchemaMismatch, match=r"0\.weight"):
        join(quantized(0), quantized(1))
