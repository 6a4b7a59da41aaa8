"""With every adapter, the exported model is the model that the members hold and measured.

`make accept-frameworks` runs the JAX recipe, and the Keras recipes on TensorFlow and JAX.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmp2p.testing.local_swarm import local_swarm
from tests.adapters import recipes
from tests.adapters.processes import in_processes

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),  # Keras causes it on torch.
]

RECIPES = [
    recipes.NumPy, recipes.Sklearn, recipes.NaiveBayes, recipes.XGBoost, recipes.Torch, recipes.TorchAsLearner,
    recipes.LightningEma, recipes.LightningSwa, recipes.Transformers, recipes.Keras, recipes.KerasAsLearner, recipes.Jax,
]  # fmt: skip


def in_parallel(function, recipe, *members):
    if recipe.needs_process:
        return in_processes(recipes.__name__, function.__name__, *((recipe, *member) for member in members))
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda member: function(recipe, *member), members))


@pytest.mark.parametrize("recipe", RECIPES)
def test_the_exported_model_has_each_members_predictions_and_metric(recipe, tmp_path, chain_url):
    if recipe is recipes.Jax:
        pytest.importorskip("jax")
    in_parallel(recipes.save_initial_model, recipe, (initial := tmp_path / "initial.safetensors",))
    settings = {"rounds": recipes.ROUNDS, "sync_interval": recipes.SYNC_INTERVAL, "metric": "loss", "grace": 300}
    with local_swarm(initial, ["0", "1"], folder=tmp_path, rpc=chain_url, **settings) as swarm:
        members = [(site, swarm.options(str(site)) | {"manifest": swarm.manifest, "timeout": 120}) for site in (0, 1)]
        assert len(set(in_parallel(recipes.train_and_compare, recipe, *members))) == 1
