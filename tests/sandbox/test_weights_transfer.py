"""Weights pass between a training script and its node without copies, and the script cannot change what the node stores."""

import errno
import io
import os
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file, save_file

from swarmp2p.common.home import LOCAL_MODEL_FILE
from swarmp2p.core.errors import InvalidUpdate, LearnerFailed, SchemaMismatch
from swarmp2p.core.tensor_schema import parse_schema
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.merge.tensors import WeightsWithMetadata, infer_weights_schema, read_schema, write_weights
from swarmp2p.peer.round.weight_files import write_validated_weights
from swarmp2p.sandbox import bubblewrap
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from swarmp2p.sandbox.weights_transfer import (
    file_reader,
    receive_header,
    receive_tensors,
    require_same_tensors,
    send_weights,
)
from tests.quick_swarm import open_quick_swarm
from tests.sandbox.study_site import make_project, program_and_terms

SIZE = 1_500_000
"""The number of values in the script's large tensor, which exceeds the socket's buffer and the node's."""
SCRIPT = f"""
import mmap, os
from pathlib import Path
import numpy as np
from swarmp2p import run_learner
from swarmp2p.sandbox import script_api

connection = script_api.get_script_context().connection

class Learner:
    has_stateful_evaluation = shares_statistics = True
    weight, weights = 1, {{"w": np.zeros({SIZE}, np.float32), "b": np.zeros(3, np.float32)}}
    def train(self, interval):
        self.weights = {{name: values + 1 for name, values in self.weights.items()}}
        exec(Path("data/train.py").read_text(), globals(), {{"self": self}})
    def evaluate(self): return dict(accuracy=float(self.weights["w"][-1]))
    def get_weights(self): return self.weights
    def set_weights(self, weights): self.weights = weights

run_learner(Learner())
"""
LAUNCHERS = pytest.mark.parametrize("launcher", [(), ("env",)], ids=["local", "job"])


class Site:
    """A node's store and its training script, which has received a model of ones."""

    def __init__(self, stack, folder, launcher=()):
        (folder / "data").mkdir()
        self.folder, self._lines = folder, folder / "data/train.py"
        runner = make_project(folder / "project", folder / "data", SCRIPT)
        runner = replace(runner, launcher=launcher, sandboxed=bubblewrap.sandbox_unavailable_reason() is None)
        runner.home.mkdir()
        self.scratch, content = runner.home / "scratch", runner.home / "content"
        self.store = stack.enter_context(closing(EmbeddedStore(content)))
        self.schema = write_weights({"w": np.ones(SIZE, np.float32), "b": np.ones(3, np.float32)}, folder / "model")
        self.digest = self.store.put(folder / "model").digest
        program, terms = program_and_terms(runner)
        start = runner.starter(program, runner.folder / "program", terms, report=lambda message: None)
        self.learner = stack.enter_context(
            closing(TrainingScriptProxyLearner(start, self.scratch, terms, store=content))
        )
        self.learner.require_matching_model(self.schema)
        self.learner.set_weights(self.store.path(self.digest))

    def train(self, lines=""):
        self._lines.write_text(lines)
        self.learner.train(1)

    def write_update(self):
        path = self.store.scratch()
        return path, write_validated_weights(self.learner, path, self.schema, 1e6, hashed=True)

    def copies(self):
        """Return the names of the model files in the exchange directories that are not links to the stored model."""
        stored = self.store.path(self.digest)
        return [path.name for path in self.scratch.rglob("*.safetensors") if not path.samefile(stored)]


@pytest.fixture
def start_site(tmp_path):
    with ExitStack() as stack:
        yield lambda *launcher: Site(stack, tmp_path, *launcher)


def assert_update(path, hashed, value):
    assert hashed == hash_file(path)
    assert {name: {*np.unique(values)} for name, values in load_file(path).items()} == {"w": {value}, "b": {value}}


@pytest.mark.needs("sandbox")
def test_a_round_leaves_no_copy_and_the_script_cannot_change_the_stored_model(start_site):
    site = start_site()
    site.train(
        """
model = connection.input_dir / "taken.safetensors"
assert sorted(os.listdir(connection.input_dir)) == ["taken.safetensors", "terms.toml"]
handle = os.open(model, os.O_RDONLY)
for attempt in (
    "os.open(model, os.O_RDWR)", "os.open(f'/proc/self/fd/{handle}', os.O_WRONLY)", "os.truncate(model, 0)",
    "os.fchmod(handle, 0)", "mmap.mmap(handle, 0, access=mmap.ACCESS_WRITE)", "os.unlink(model)",
    "os.link(model, connection.output_dir / 'mine')", "os.rename(model, connection.output_dir / 'mine')",
    "os.link(f'/proc/self/fd/{handle}', 'results/mine', src_dir_fd=handle, follow_symlinks=True)",
):
    try:
        exec(attempt)
    except OSError:
        continue
    raise SystemExit(attempt)
mmap.mmap(handle, 0, access=mmap.ACCESS_COPY)[-4:] = b"mine"
"""
    )
    assert_update(*site.write_update(), 2)
    assert site.copies() == []
    assert hash_file(site.store.path(site.digest)).digest == site.digest


@LAUNCHERS
def test_a_script_cannot_change_an_update_after_it_was_hashed(start_site, launcher):
    """The script keeps a writable mapping of any file that it hands over, and later overwrites it and its own arrays."""
    site = start_site(launcher)
    site.train(
        """
global kept, write
kept, write = [*self.weights.values()], script_api.write_weights_with_framework_metadata
def write_and_keep(weights, path, **options):
    write(weights, path, **options)
    kept.append(np.memmap(path, np.uint8, "r+"))
script_api.write_weights_with_framework_metadata = write_and_keep
"""
    )
    path, hashed = site.write_update()
    site.train(f"assert len(kept) == {2 + len(launcher)}\nfor values in kept: values[:] = 7")
    assert_update(path, hashed, 2)
    assert site.copies() == ["taken.safetensors"] * len(launcher)


def test_models_are_copied_if_they_may_change_or_links_are_unavailable(start_site, monkeypatch):
    site = start_site()
    site.learner.set_weights(site.folder / "model")
    with (site.folder / "model").open("r+b") as file:
        file.write(bytes(site.schema.size))
    assert site.learner.evaluate() == {"accuracy": 1.0}

    def refuse(*_):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    monkeypatch.setattr(os, "link", refuse)
    site.train()
    site.learner.set_weights(site.store.path(site.digest))
    assert site.learner.evaluate() == {"accuracy": 1.0}
    assert sorted(site.copies()) == ["model.safetensors", "taken.safetensors"]


def test_diverged_weights_are_refused_and_the_script_keeps_running(start_site):
    site = start_site()
    site.train("self.weights['b'][0], self.survivor = np.nan, True")
    with pytest.raises(InvalidUpdate, match="'b'"):
        site.write_update()
    site.learner.set_weights(site.store.path(site.digest))
    site.train("assert self.survivor")
    assert_update(*site.write_update(), 2)


def test_a_script_that_crashes_during_the_transfer_is_restarted_from_the_linked_model(start_site):
    site = start_site()
    site.train(
        """
global send
send = connection.incoming.send_bytes
def send_most(data, timeout=None):
    if len(data) > 1e6:
        send(bytes(len(data) - 4))
        os._exit(1)
    send(data)
connection.incoming.send_bytes = send_most
"""
    )
    (site.folder / "data/train.py").write_text("")
    site.store.collect(())
    assert_update(*site.write_update(), 2)


@pytest.mark.parametrize(
    ("lines", "error", "message"),
    [
        ("del self.weights['b']", SchemaMismatch, r"\[script\] The local model does not match.*'b'"),
        ("script_api.send_weights = lambda *_: None", LearnerFailed, "sent an invalid response"),
    ],
)
def test_a_script_that_sends_something_else_is_stopped(start_site, lines, error, message):
    site = start_site()
    site.train(lines)
    with pytest.raises(error, match=message):
        site.write_update()


@pytest.mark.parametrize("as_file", [False, True])
@pytest.mark.parametrize("through_socket", [False, True])
def test_the_update_has_the_swarms_header_and_order_without_optional_tensors(tmp_path, as_file, through_socket):
    rng = np.random.default_rng(0)
    shared = {"a": rng.random((700, 900)).T, "z": rng.random(5).astype(">f2"), "empty": np.zeros(0), "n": np.array(3)}
    weights = WeightsWithMetadata({**shared, "extra": np.ones(4)}, columns=["own name"], optional=["extra"])
    entries = (
        '{"z":{"dtype":"F16","shape":[5],"data_offsets":[0,10]},"n":{"dtype":"I64","shape":[],"data_offsets":[10,18]},'
        '"a":{"dtype":"F64","shape":[900,700],"data_offsets":[18,5040018]},'
        '"empty":{"dtype":"F64","shape":[0],"data_offsets":[5040018,5040018]}}'
    )
    swarm = parse_schema(len(entries).to_bytes(8, "little") + entries.encode())
    write_weights(weights, tmp_path / "given")
    write_weights(weights, tmp_path / "expected", swarm)
    stream, update, seen = io.BytesIO(), io.BytesIO(), io.BytesIO()
    send_weights(tmp_path / "given" if as_file else weights, [*swarm.by_name()], stream.write)
    stream.seek(0)
    with (tmp_path / "given").open("rb") as given:
        read = (lambda buffer, _: stream.readinto(buffer)) if through_socket else file_reader(given.fileno())
        require_same_tensors(sent := receive_header(read), swarm)
        assert receive_tensors(read, sent, swarm, update, lambda first, chunks: seen.write(chunks)) is None
    assert update.getvalue() == seen.getvalue() == (tmp_path / "expected").read_bytes()
    assert not through_socket or not stream.read()


def test_a_truncated_file_or_an_unexpected_tensor_is_refused(tmp_path):
    save_file({"w": np.ones(8)}, tmp_path / "given")
    schema = read_schema(tmp_path / "given")
    os.truncate(tmp_path / "given", schema.size - 1)
    with (tmp_path / "given").open("rb") as given, pytest.raises(ValueError, match="truncated"):
        receive_tensors(file_reader(given.fileno()), schema, schema, io.BytesIO(), lambda first, chunks: None)
    with pytest.raises(SchemaMismatch, match="'extra'"):
        require_same_tensors(infer_weights_schema({"w": np.ones(8), "extra": np.ones(1)}), schema)


@pytest.mark.parametrize("wire", ["plain", "int8"])
async def test_a_swarm_keeps_the_last_update_as_the_local_model_without_asking_for_it_again(
    tmp_path, monkeypatch, wire
):
    with ExitStack() as stack:
        site, transfers = Site(stack, tmp_path), []
        site.train()
        transfer = site.learner.write_weights_into
        monkeypatch.setattr(site.learner, "write_weights_into", lambda *words: transfers.append(transfer(*words)))
        monkeypatch.setattr(site.learner, "get_weights", lambda: pytest.fail("The weights were copied to a file."))
        rule, homes = f"weighted_mean;wire={wire}", tmp_path / "homes"
        async with open_quick_swarm(
            tmp_path / "model", ["a"], rounds=2, folder=homes, rule=rule, real_layers=True
        ) as swarm:
            with trio.fail_after(120):
                async with swarm.peer("a", site.learner, share_results="numbers") as peer:
                    async for _ in peer.rounds():
                        pass
    (local_model,) = homes.rglob(LOCAL_MODEL_FILE)
    assert len(transfers) == 2
    assert np.allclose(load_file(local_model)["w"], 3, atol=0.02)


def test_the_node_knows_when_the_script_reads_its_data_again_and_how_it_evaluates(start_site):
    site = start_site()
    version = site.learner.data_version
    site.train()
    assert site.learner.data_version == version
    site.learner.stop_script()
    site.train()
    assert site.learner.data_version != version
    assert site.learner.has_stateful_evaluation
    assert site.learner.shares_statistics
