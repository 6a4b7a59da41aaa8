"""The table templates take their test split and learning rate from the parameters of a study."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import swarmp2p

TEMPLATES = Path(swarmp2p.__file__).parent / "project/templates"


@pytest.mark.parametrize("framework", ["numpy", "sklearn", pytest.param("torch", marks=pytest.mark.long)])
def test_each_row_is_tested_in_exactly_one_fold(monkeypatch, framework):
    frame = pd.DataFrame({"age": np.arange(23.0), "LABEL": np.arange(23.0) * 2})
    source = (TEMPLATES / f"table_{framework}.py").read_text().partition("\nwith SwarmCallback")[0]
    monkeypatch.setattr(swarmp2p, "read_table", lambda by_patient: frame.copy())
    monkeypatch.setattr(swarmp2p, "run_learner", lambda *_, **__: None)

    def run(**params):
        monkeypatch.setattr(swarmp2p, "run_config", lambda: params)
        exec(source, names := {})
        return names, [*names["test_rows"]], [*names["train_rows"]]

    for count, extra in ((5, {}), (3, {"folds": 3})):
        splits = [run(fold=fold, **extra)[1:] for fold in range(count)]
        assert sorted(row for test, _ in splits for row in test) == [*range(23)]
        assert all(sorted(test + train) == [*range(23)] for test, train in splits)
    names = run(lr=1e-9)[0]
    if framework == "numpy":
        names["model"].train(1)
        assert 0 < abs(names["model"].arrays["weight"]).max() < 1e-8
    elif framework == "sklearn":
        assert names["model"]._schedule.learning_rate == 1e-9
    else:
        assert names["optimizer"].defaults["lr"] == 1e-9
