"""A member of the swarm: `python train.py NAME`, with the key in the folder NAME. Before there is a swarm.toml, it writes the
first model."""

import sys
from pathlib import Path

from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import SGDClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from swarmp2p import BlockingSwarmPeer, table
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.merge.tensors import write_weights

home = Path(sys.argv[1] if sys.argv[1:] else "me")
manifest, invitation = home.parent / "swarm.toml", f"{home}.invitation.json"

# YOUR DATA in place of these made-up patients: any table with the columns of data.toml. Each member shuffles its rows.
patients = table("patients.csv").sample(frac=1, random_state=sum(home.name.encode()))
x, y, tests = patients.drop(columns="sick"), patients["sick"], min(100, len(patients) // 3)
x, y, x_test, y_test = x[tests:], y[tests:], x[:tests], y[:tests]

# YOUR MODEL. Gaps get the mean of all members' data, and numbers are scaled by its mean and deviation.
numbers = make_pipeline(SimpleImputer(), StandardScaler()), make_column_selector(dtype_include="number")
words = OneHotEncoder(handle_unknown="ignore"), make_column_selector(dtype_include="category")
model = make_pipeline(make_column_transformer(numbers, words), SGDClassifier(loss="log_loss"))
learner = SklearnLearner(model, x, y, evaluate=lambda: model.score(x_test, y_test))

if not manifest.exists():
    write_weights(learner.get_weights(), "first_model.safetensors")  # tells the mean and deviation of these columns
    print("first_model.safetensors is written: a swarm can be founded with it.")
    sys.exit()

with BlockingSwarmPeer.open(manifest, learner=learner, weight=len(x), home=home, invitation=invitation) as peer:
    for merged in peer.rounds():
        print(home.name, merged)
    print("The best model is in", peer.export("best_model.safetensors"))
# From here on `model` predicts with what all have learnt.
