"""The choice of the outcome category that counts as the event."""

import tomllib

import pandas as pd
import pytest

from swarmp2p.statistics.analyses.drafts import draft_statistics_program
from swarmp2p.statistics.analyses.outcome import positive_categories
from tests.statistics.model_sites import prepare


@pytest.mark.parametrize(
    ("categories", "event", "drafted"),
    [
        (["yes", "no"], "yes", ["yes"]),
        (["1", "0"], "1", ["1"]),
        (["no", "yes"], "yes", ["yes"]),
        (["died", "survived"], "survived", None),
    ],
)
def test_a_draft_names_only_an_obvious_event(categories, event, drafted):
    plan, _ = prepare(pd.DataFrame({"site": 0, "y": pd.Categorical(categories, categories)}), outcome="y")
    assert positive_categories(plan) == (event,)
    dictionary = f'label = "y"\nfields = [{{ name = "y", type = "string", categories = {categories} }}]'
    assert tomllib.loads(draft_statistics_program(dictionary, "all")[0]["analysis.toml"]).get("positive") == drafted
