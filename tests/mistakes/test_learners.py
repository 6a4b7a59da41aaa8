"""Errors for invalid learners and misuse of the Python API."""

import asyncio
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import swarmp2p
from swarmp2p import (
    BlockingSwarmPeer,
    ConfigError,
    LearnerFailed,
    NotAMember,
    SchemaMismatch,
    SwarmError,
    SwarmPeer,
)
from swarmp2p.dataplane.content.kubo import KuboStore
from tests.mistakes import learners
from tests.mistakes.place import Place, check

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.mark.parametrize(
    ("learner", "said"),
    [
        (
            "mistaken",
            "'mistaken' is not a valid import path for the learner. Use MODULE:LEARNER, such as my_module:MyLearner.",
        ),
        (
            "mistaken.py:Right",
            "mistaken.py is a file path, but a Python module name is expected. Use mistaken:Right instead.",
        ),
        ("mistakes:Right", "Could not find the module mistakes. Check that it is in {folder}"),
        ("mistaken:Rihgt", "The module mistaken has no attribute Rihgt. Did you mean Right?"),
        ("mistaken:right", "The module mistaken has no attribute right. Did you mean Right?"),
        ("mistaken:make_wider", "Tensor 'mean' is F32 [4], expected F32 [3]. Build the same architecture"),
        (
            "mistaken:make_from",
            "missing a required argument: 'data'. Add default values for its parameters, or pass the name of an existing",
        ),
        (
            "mistaken:Needs",
            "missing a required argument: 'data'. Add default values for its parameters, or pass the name of an existing",
        ),
        (
            "mistaken:Half",
            "mistaken:Half has no `evaluate` method. A learner must implement train, evaluate, get_weights and",
        ),
        (
            "mistaken:Weightless",
            "mistaken:Weightless has no `weight` attribute. Set that attribute to the number of local training "
            "samples, or pass --weight",
        ),
        (
            "mistaken:Wider",
            "Tensor 'mean' is F32 [4], expected F32 [3]. Build the same architecture as the swarm's initial model",
        ),
        ("mistaken:Doubles", "Tensor 'mean' is F64 [3], expected F32 [3]. Build the same architecture"),
        ("mistaken:Listed", "The model weights must be a mapping, not list. Return a dict of tensors"),
        (
            "mistaken:Forgetful",
            "takes 1 positional argument but 2 were given. Fix the error in your code.",
        ),
        (
            "mistaken:Right --weight 101",
            "The aggregation weight 101 exceeds the maximum of 100 in this member's invitation. Pass a",
        ),
        ("mistaken:Right --ipfs 127.0.0.1:5001", "Invalid IPFS API address: '127.0.0.1:5001'. Use a multiaddr such as"),
    ],
)
def test_invalid_learner_is_rejected_without_a_traceback(place: Place, learner: str, said: str) -> None:
    assert "Traceback" not in place.refuses(f"run solo.toml {learner} --home alice {{listen}}", said)


@pytest.mark.parametrize(
    ("learner", "line", "said"),
    [
        (
            "broken:Any",
            "import nosuchpackage",
            "ModuleNotFoundError: No module named 'nosuchpackage'. See the traceback above",
        ),
        (
            "mistaken:NoData",
            'open("data.csv").close()',
            "No such file or directory: 'data.csv'. See the traceback above",
        ),
        (
            "mistaken:Clumsy",
            'raise ZeroDivisionError("a batch of 0")',
            "ZeroDivisionError: a batch of 0. See the traceback",
        ),
    ],
)
def test_learner_traceback_shows_only_user_code(place: Place, learner: str, line: str, said: str) -> None:
    shown = place.refuses(f"run solo.toml {learner} --home alice {{listen}}", said)
    assert line in shown
    assert str(Path(swarmp2p.__file__).parent) not in shown


def blocking(place: Place, **options: Any) -> None:
    given = {"learner": learners.Right(), "weight": 3, "home": "alice", "listen": [place.words["listen"].split()[1]]}
    with BlockingSwarmPeer.open("solo.toml", **given | options) as peer:
        peer.run()


def not_open(place: Place) -> None:
    BlockingSwarmPeer.open("solo.toml", learner=learners.Right(), weight=3, home="alice").run()


def in_asyncio(place: Place) -> None:
    async def main() -> None:
        listen = [place.words["listen"].split()[1]]
        async with SwarmPeer.open(
            "solo.toml", learner=learners.Clumsy(), weight=3, home="alice", listen=listen
        ) as peer:
            async for _ in peer.rounds():
                pass

    asyncio.run(main())


def without_event_loop(place: Place) -> None:
    SwarmPeer.open("solo.toml", learner=learners.Right(), weight=3, home="alice").__aenter__().send(None)


def in_trio(place: Place) -> None:
    async def main() -> None:
        listen = [place.words["listen"].split()[1]]
        async with SwarmPeer.open(
            "solo.toml", learner=learners.Clumsy(), weight=3, home="alice", listen=listen
        ) as peer:
            async for _ in peer.rounds():
                pass

    trio.run(main)


def callback(place: Place, model: Any = None) -> None:
    """Open a callback, by default with a mismatched model. PyTorch is imported here because it is slow to import."""
    import torch

    from swarmp2p import SwarmCallback

    model = torch.nn.Linear(3, 1) if model is None else model
    listen = [place.words["listen"].split()[1]]
    with SwarmCallback("solo.toml", model, weight=30, home="alice", listen=listen):
        pass


def callback_not_open(place: Place) -> None:
    import torch

    from swarmp2p import SwarmCallback

    SwarmCallback("solo.toml", torch.nn.Linear(1, 1), weight=3, home="alice").on_batch_end()


@pytest.mark.parametrize(
    ("program", "kind", "said"),
    [
        (
            partial(blocking, learner=learners.Right),
            ConfigError,
            "learner is a class, not a learner instance. Use an instance instead: Right(…).",
        ),
        (
            partial(blocking, learner=learners.Clumsy()),
            LearnerFailed,
            "a batch of 0. See the traceback above.",
        ),
        (
            partial(blocking, learner=learners.Wider()),
            SchemaMismatch,
            "Tensor 'mean' is F32 [4], expected F32 [3]. Build",
        ),
        (
            partial(blocking, weight=2.5),
            ConfigError,
            "Invalid value for `weight`: 2.5. Use a positive integer (the number of local samples)",
        ),
        (partial(blocking, home="carol"), NotAMember, "{carol} is not a member of this swarm. Ask a founder for an"),
        (
            partial(blocking, home="crol", invitation="carol.json"),
            ConfigError,
            "crol/key does not exist. Specify the peer's home directory with --home (`home=` in Python)",
        ),
        (
            partial(blocking, content=partial(KuboStore, api="localhost")),
            ConfigError,
            "Invalid IPFS API address: 'localhost'.",
        ),
        (
            not_open,
            SwarmError,
            "This peer is not open yet. Open it in a `with` block, or call its start() method.",
        ),
        (without_event_loop, ConfigError, "requires a running asyncio or trio event loop. Use BlockingSwarmPeer"),
        (partial(blocking, on_step=asyncio.sleep), ConfigError, "`on_step` must not be an async function. Define it"),
        (in_asyncio, LearnerFailed, "The learner raised ZeroDivisionError: a batch of 0. See the traceback above"),
        (in_trio, LearnerFailed, "The learner raised ZeroDivisionError: a batch of 0. See the traceback above"),
        (callback, SchemaMismatch, "Tensor 'mean' F32 [3] is missing from the model. Build the"),
        (
            partial(callback, model={}),
            ConfigError,
            "Expected `model` to be a torch.nn.Module, but got dict. Pass the torch.nn.Module instance itself.",
        ),
        (callback_not_open, SwarmError, "The swarm callback has not been started. Train inside `with SwarmCallback(…)"),
    ],
)
def test_api_misuse_raises_a_specific_error_with_a_short_traceback(
    place: Place, program: Callable[[Place], None], kind: type[SwarmError], said: str
) -> None:
    before = place.state()
    with pytest.raises(SwarmError) as caught:
        program(place)
    assert type(caught.value) is kind
    check(str(caught.value), said.format(**place.words))
    assert place.state() == before
    shown = traceback.format_exception(caught.value)
    assert "ExceptionGroup" not in "".join(shown)
    assert sum(str(Path(swarmp2p.__file__).parent) in line for line in shown) <= 6
