"""One table of users' mistakes, run against every adapter when a member joins and when it loads a saved model.

The Flower and NVIDIA FLARE adapters are absent, because their clients hand over only arrays.
`make accept-frameworks` runs the cases that need TensorFlow.
"""

import logging
import re
from functools import cache
from unittest.mock import patch

import pytest

from swarmp2p import load_weights
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.core.contributions import MIN_MERGES_FOR_WARNING
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_schema, require_weights_match_schema
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.adapters import mistaken_sites
from tests.adapters.mistaken_sites import Site, keras, keras_adapter

pytestmark = [
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # py-libp2p leaves sockets to the garbage collector.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),  # Keras causes it on torch.
    pytest.mark.filterwarnings("ignore:::lightning"),
]

MISTAKES = {
    "missing": ({"classes": ("cat", "fox")}, "(missing |lacks ')dog"),
    "renamed": ({"classes": ("cat", "dogs", "fox")}, "'dogs'.*'dog'"),
    "columns": ({"columns": ("mass", "age")}, "columns.*mass' instead of '.*age'"),
    "words": ({"words": ("bark", "purr")}, "vocabulary|bark' instead of '.*purr'"),
    "base": ({"base_seed": 1}, "which members do not exchange"),
    "alpha": ({"lora_alpha": 8}, "lora_alpha is 8 instead of 16"),
    "optimizer": ({"trains_another_model": True}, "Check that the optimizer"),
    "correct": ({"class_without_examples": "dog", "lora_alpha": 16.0, "lora_dropout": 0.1}, "^$"),
}
"""The site's difference from the founder, and what the message must name."""

# A dash means that the mistake does not apply. The model has no such part, or it owns its optimizer. XGBoost's labels
# are numbers without names.
TABLE = """
adapter                missing  renamed  columns  words    base     alpha    optimizer  correct
torch_learner          refused  refused  refused  refused  refused  refused  warned     silent
torch_callback         refused  refused  refused  refused  refused  refused  warned     silent
lightning_callback     refused  refused  refused  refused  refused  refused  warned     silent
transformers_callback  refused  refused  refused  refused  refused  refused  warned     silent
keras_learner          refused  refused  refused  refused  refused  -        -          silent
keras_callback         refused  refused  refused  refused  refused  -        -          silent
numpy_learner          refused  refused  refused  refused  -        -        warned     silent
numpy_callback         refused  refused  refused  refused  -        -        warned     silent
jax_callback           refused  refused  refused  refused  -        -        warned     silent
sklearn_learner        refused  refused  refused  refused  -        -        -          silent
sklearn_callback       refused  refused  refused  refused  -        -        warned     silent
bayes_learner          refused  refused  refused  -        -        -        -          silent
boosting_learner       refused  refused  refused  -        -        -        -          silent
xgboost_learner        -        -        refused  -        -        -        -          silent
"""
HEADER, *ROWS = map(str.split, TABLE.strip().splitlines())
CASES = [
    (adapter, mistake, outcome)
    for adapter, *outcomes in ROWS
    for mistake, outcome in zip(HEADER[1:], outcomes, strict=True)
    if outcome != "-"
]


class JoiningError(Exception):
    """Stops a callback's program where its peer would start, and carries the weights that the peer would get."""


def offered_weights(adapter, site):
    program = getattr(mistaken_sites, adapter)
    if adapter.endswith("learner"):
        return program(site).get_weights()

    def stop(loop):
        raise JoiningError(loop._learner._read_update_weights())

    with patch.object(TrainingLoop, "__enter__", stop), pytest.raises(JoiningError) as stopped:
        program(site, create={"invite": ["south"]}, home=site.folder / "home", weight=1)
    return stopped.value.args[0]


@pytest.fixture(scope="module")
def initial_model(tmp_path_factory):
    @cache
    def write(adapter):
        folder = tmp_path_factory.mktemp(adapter)
        write_initial_model(offered_weights(adapter, Site(folder)), folder / "model.safetensors")
        return folder / "model.safetensors"

    return write


def assert_outcome(caplog, action, mistake, expected):
    caplog.clear()
    try:
        action()
    except SchemaMismatch as error:
        outcome = "refused"
        message = str(error)
    else:
        message = " ".join(record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING)
        outcome = "warned" if message else "silent"
    assert outcome == expected, message
    assert re.search(MISTAKES[mistake][1], message)


@pytest.mark.parametrize(("adapter", "mistake", "outcome"), [case for case in CASES if case[1] != "optimizer"])
def test_joining_and_loading(tmp_path, caplog, initial_model, adapter, mistake, outcome):
    site = Site(tmp_path, **MISTAKES[mistake][0])
    model = initial_model(adapter)
    weights = offered_weights(adapter, site)
    assert_outcome(caplog, lambda: require_weights_match_schema(read_schema(model), weights), mistake, outcome)
    if adapter.endswith("learner"):
        learner = getattr(mistaken_sites, adapter)(site)
        assert_outcome(caplog, lambda: learner.set_weights(load_weights(model)), mistake, outcome)


@pytest.mark.parametrize(
    "adapter",
    [
        pytest.param(adapter, marks=[] if adapter.endswith("learner") else [pytest.mark.long])
        for adapter, mistake, _ in CASES
        if mistake == "optimizer"
    ],
)
def test_training_another_model(tmp_path, caplog, initial_model, request, adapter):
    site = Site(tmp_path, **MISTAKES["optimizer"][0])
    program = getattr(mistaken_sites, adapter)
    terms = {"rounds": MIN_MERGES_FOR_WARNING + 1, "sync_interval": 1}
    if adapter.endswith("learner"):
        assert_outcome(caplog, lambda: run_memory_swarm({"north": program(site)}, **terms), "optimizer", "warned")
        return
    with local_swarm(initial_model(adapter), ["north"], rpc=request.getfixturevalue("chain_url"), **terms) as swarm:
        options = {"manifest": swarm.manifest, "weight": 1, "send_small_groups": True, **swarm.options("north")}
        assert_outcome(caplog, lambda: program(site, **options), "optimizer", "warned")


def test_an_adapted_keras_vocabulary_is_compared_but_not_sent():
    pytest.importorskip("tensorflow")

    def weights(text):
        vectorizer = keras.layers.TextVectorization(output_mode="multi_hot")
        vectorizer.adapt([text])
        model = keras.Sequential([keras.Input((1,), dtype="string"), vectorizer, keras.layers.Dense(1)])
        return keras_adapter.KerasModel(lambda: model).get_weights()

    schema = infer_weights_schema(weights("purr purr bark"))
    assert b"purr" not in schema.head
    require_weights_match_schema(schema, weights("purr bark purr"))
    with pytest.raises(SchemaMismatch, match="TextVectorization"):
        require_weights_match_schema(schema, weights("bark bark purr"))


def test_a_keras_dataset_without_a_class_folder_is_refused(tmp_path):
    pytest.importorskip("tensorflow")

    def weights(*classes):
        folder = tmp_path / str(len(classes))
        for name in classes:
            (folder / name).mkdir(parents=True)
            (folder / name / "0.txt").write_text(name)
        model = mistaken_sites.keras_model(Site(folder))[0]
        dataset = keras.utils.text_dataset_from_directory(folder)
        return keras_adapter.KerasModel(lambda: model, dataset=dataset).get_weights()

    with pytest.raises(SchemaMismatch, match="lacks 'dog'"):
        require_weights_match_schema(infer_weights_schema(weights("cat", "dog", "fox")), weights("cat", "fox"))
