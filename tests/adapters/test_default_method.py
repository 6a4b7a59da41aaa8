"""The training method of a swarm whose members pass none."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from sklearn.datasets import load_digits
from sklearn.neural_network import MLPClassifier
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.testing import assert_close

import swarmp2p
from swarmp2p import BlockingSwarmPeer, TorchLearner, load_weights, simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS, MOMENTUM_TENSOR, RUNNING_MEANS_TENSOR, SECOND_MOMENTS_TENSOR
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.testing.memory_swarm import run_memory_swarm

pytestmark = [
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # py-libp2p leaves sockets to the garbage collector.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

X = torch.tensor(load_digits().data / 16, dtype=torch.float32)
Y = torch.tensor(load_digits().target)
TEST, TRAINING = torch.randperm(len(Y), generator=torch.Generator().manual_seed(0)).tensor_split([450])


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 10))


def digits_site(member, *, members=4, kind=TorchLearner, passes_optimizer=False, **options):
    """Return a site that has only some of the digits."""
    rows = TRAINING[Y[TRAINING] % members == member]
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.002)

    def step(x, y):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()

    batches = [(X[batch], Y[batch]) for batch in rows[torch.randint(len(rows), (200, 32))]]
    return kind(model, batches, step, weight=len(rows), optimizer=optimizer if passes_optimizer else None, **options)


class OwnLearner:
    """A user's learner, which knows nothing of any method."""

    def __init__(self, member, members=2):
        self._inner = digits_site(member, members=members)
        self.model, self.weight, self.train = self._inner.model, self._inner.weight, self._inner.train

    def evaluate(self):
        return None

    def get_weights(self):
        return self.model.state_dict()

    def set_weights(self, weights):
        self.model.load_state_dict(weights, strict=True)


class CountingLearner(TorchLearner):
    """A subclass that shares a count beside the network."""

    def get_weights(self):
        return super().get_weights() | {"rows": torch.tensor([float(self.weight)])}

    def set_weights(self, weights):
        super().set_weights({name: value for name, value in weights.items() if name != "rows"})


def accuracy(weights):
    model = network()
    model.load_state_dict(weights, strict=True)
    return float((model(X[TEST]).argmax(1) == Y[TEST]).float().mean())


def read_stored_model(home):
    return load_file(list_saved_models(home, "latest")[0][1])


def test_biased_sites_get_auto_without_any_argument():
    def train(make=digits_site, **options):
        return simulate(make, members=4, rounds=12, **options)

    default = train()
    assert accuracy(default.best) > 0.9 > 0.7 > accuracy(train(method="fedavg").best)
    stated = train(lambda member: digits_site(member, passes_optimizer=True, method="auto"))
    assert default.rounds[-1].merged == stated.rounds[-1].merged


def test_learners_that_are_not_kept_get_the_parts_that_need_no_state():
    plain, default, stated = (
        simulate(digits_site, members=4, rounds=3, keep_learners=False, method=method).rounds[-1].merged
        for method in ("fedavg", None, "auto")
    )
    assert plain != default == stated


def test_a_recommender_beats_a_shops_own_model():
    torch.manual_seed(0)
    users, items, shops, rounds = 600, 200, 4, 40
    user, item = torch.randint(users, (30_000,)), torch.randint(items, (30_000,))
    rating = (torch.randn(users, 3)[user] * torch.randn(items, 3)[item]).sum(1) / 2 + 0.3 * torch.randn(30_000)
    rating += (torch.randn(users)[user] + torch.randn(items)[item]) / 2
    training, validation, test = torch.arange(30_000).split([24_000, 3000, 3000])

    def make_model():
        model = nn.ModuleList([nn.Embedding(users, 17), nn.Embedding(items, 17)])
        for table in model.parameters():
            nn.init.normal_(table, std=0.1)
        return model

    def error(model, rows):
        left, right = model[0](user[rows]), model[1](item[rows])
        return ((left[:, 1:] * right[:, 1:]).sum(1) + left[:, 0] + right[:, 0] - rating[rows]).square().mean()

    def make_shop(member):
        model = make_model()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01, weight_decay=1e-5)
        rows, held_out = (part[user[part] % shops == member] for part in (training, validation))

        def step(batch):
            optimizer.zero_grad()
            error(model, batch).backward()
            optimizer.step()

        return TorchLearner(
            model, rows.split(128), step, evaluate=lambda: {"loss": error(model, held_out)}, weight=len(rows)
        )

    alone = make_shop(0)
    alone.train(20 * rounds)
    together = make_model()
    together.load_state_dict(simulate(make_shop, members=shops, rounds=rounds).best)
    own_customers = test[user[test] % shops == 0]
    assert error(together, own_customers) < error(alone.model, own_customers)


def sklearn_site():
    return SklearnLearner(MLPClassifier((8,), random_state=0), X.numpy(), Y.numpy(), classes=range(10))


@pytest.mark.parametrize(
    ("make", "uses_auto"),
    [
        (lambda: digits_site(0), True),
        (sklearn_site, True),
        (lambda: digits_site(0, method="fedavg"), False),
        (lambda: digits_site(0, kind=CountingLearner), False),
        (lambda: OwnLearner(0), False),
        (lambda: NumpyLearner({"sum": np.zeros(2)}, lambda weights: {"sum": np.ones(2)}), False),
    ],
    ids=["torch", "sklearn", "stated", "subclass", "own", "numpy"],
)
def test_only_ready_made_gradient_learners_found_a_swarm_with_auto(tmp_path, make, uses_auto):
    run_memory_swarm({"north": make()}, folder=tmp_path, rounds=1)
    assert (MOMENTUM_TENSOR in read_stored_model(tmp_path / "north")) == uses_auto


@pytest.mark.parametrize(
    "make_partner",
    [
        OwnLearner,
        lambda member: digits_site(member, members=2, method="fedavg"),
        lambda member: digits_site(member, members=2, method="fedprox", passes_optimizer=True),
    ],
    ids=["own", "fedavg", "fedprox"],
)
def test_any_learner_takes_auto_from_its_swarm(tmp_path, caplog, make_partner):
    def make(member):
        return make_partner(1) if member else digits_site(0, members=2)

    partner = make(1)
    run_memory_swarm({"north": make(0), "south": partner}, folder=tmp_path, rounds=4)
    assert not caplog.messages
    stored = read_stored_model(tmp_path / "south")
    assert stored[MOMENTUM_TENSOR] > 0
    assert stored[SECOND_MOMENTS_TENSOR].any()
    assert_close(partner.model.state_dict(), dict(load_weights(tmp_path / "north")), rtol=0, atol=0)
    assert_close(partner.model.state_dict(), dict(simulate(make, members=2, rounds=4).final))


@pytest.mark.parametrize("method", [None, "auto"])
def test_a_member_takes_fedavg_from_its_swarm(caplog, method):
    def train(method):
        sites = {"north": digits_site(0, method="fedavg"), "south": digits_site(1, method=method)}
        return run_memory_swarm(sites, rounds=3).head

    assert train(method) == train("fedavg")
    assert not caplog.messages


def test_a_member_of_a_scaffold_swarm_is_told_what_to_pass():
    sites = {"north": digits_site(0, method="scaffold", passes_optimizer=True), "south": digits_site(1)}
    with pytest.raises(SchemaMismatch, match='Pass method="scaffold" and `optimizer`'):
        run_memory_swarm(sites, rounds=1)


@pytest.mark.parametrize("saved", ["auto", "fedavg"])
@pytest.mark.parametrize("method", [None, "fedavg"])
def test_the_founders_learner_decides_over_its_initial_model(tmp_path, saved, method):
    swarmp2p.save_initial_model(network(), first := tmp_path / "first.safetensors", method=saved)
    run_memory_swarm({"north": digits_site(0, method=method)}, folder=tmp_path / "homes", rounds=2, initial_model=first)
    stored = read_stored_model(tmp_path / "homes/north")
    assert AUTO_TENSORS & stored.keys() == (set() if method else AUTO_TENSORS - {RUNNING_MEANS_TENSOR})
    simulated = simulate(digits_site, members=1, rounds=2, method=method, initial_model=first)
    assert_close(dict(simulated.final), dict(load_weights(tmp_path / "homes/north")))


def test_a_fedavg_swarm_keeps_its_method_when_its_founder_passes_none(tmp_path):
    def run_founder(rounds, **method):
        learner = digits_site(0, **method)
        swarmp2p.save_initial_model(learner.model, first := tmp_path / "first.safetensors", **method)
        options = {"members": 1, "rounds": rounds, "initial_model": first, "listen": listen}
        with BlockingSwarmPeer.create(home=tmp_path / "home", learner=learner, **options) as peer:
            return peer.run()

    listen = f"127.0.0.1:{free_ports(1)[0]}"
    finished = run_founder(2, method="fedavg")
    assert run_founder(2) == finished
    assert run_founder(3).head != finished.head
    assert AUTO_TENSORS.isdisjoint(read_stored_model(tmp_path / "home"))


@pytest.mark.parametrize("place", ["feature", "target"])
def test_an_extreme_value_that_adam_meets_in_every_round_does_not_spoil_the_model(place):
    torch.manual_seed(0)
    features = torch.randn(1700, 4)
    targets = features @ torch.tensor([[1.0], [2.0], [-1.0], [0.5]]) + 0.5 * torch.randn(1700, 1)

    def make_learner(member):
        x, y = (each.split(400)[member].clone() for each in (features, targets))
        if member == 1:
            (x if place == "feature" else y)[7, 0] = 65535
        model = nn.Linear(4, 1)
        optimizer = torch.optim.Adam(model.parameters(), 0.01)

        def step(rows, values):
            optimizer.zero_grad()
            mse_loss(model(rows), values).backward()
            optimizer.step()

        loader = torch.utils.data.DataLoader([*zip(x[:300], y[:300], strict=True)], 32, shuffle=True)
        return TorchLearner(model, loader, step, evaluate=lambda: {"loss": mse_loss(model(x[300:]), y[300:])})

    best = simulate(make_learner, members=3, rounds=20).best
    error = mse_loss(features[1200:] @ best["weight"].T + best["bias"], targets[1200:])
    assert 1 - error / targets[1200:].var() > 0.9
