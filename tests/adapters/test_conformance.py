"""With every adapter, the exported model is the model that the members hold and measured.

`make accept-frameworks` runs the Keras recipes on TensorFlow and JAX.
"""

from concurrent.futures import ThreadPoolExecutor
from multiprocessing import Pipe

import pytest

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


@pytest.mark.parametrize("recipe", RECIPES)
def test_the_exported_model_has_each_members_predictions_and_metric(recipe, tmp_path, chain_url):
    members = [(recipe, site, tmp_path, chain_url, pipe) for site, pipe in enumerate(Pipe())]
    if recipe.needs_process:
        founder, partner = in_processes(recipes.__name__, "train_and_compare", *members)
    else:
        with ThreadPoolExecutor() as pool:
            founder, partner = pool.map(lambda member: recipes.train_and_compare(*member), members)
    assert founder == partner
