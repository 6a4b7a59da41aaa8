"""A founder and a member that train two rounds, suffer damage in their homes, and train two more."""

import re
import shutil
import subprocess
from collections import defaultdict
from contextlib import AsyncExitStack

import numpy as np
import trio
from safetensors.numpy import load_file, save_file

from swarmp2p import AutoLearner, PeerSettings, SwarmError, SwarmPeer, load_weights
from swarmp2p.common.ports import free_ports
from tests.peer.damage import WEIGHTS

NAMES = ("founder", "member")
FIRST_ROUNDS, ALL_ROUNDS = 2, 4
MAX_REMEDIES = 12


class Site:
    """A learner whose update depends on its site, on the model and on a personal layer. The first model stays the best."""

    weight = 10

    def __init__(self, name):
        self.target = np.random.default_rng(NAMES.index(name)).normal(5, 1, WEIGHTS).astype(np.float32)
        self.weights = np.ones(WEIGHTS, np.float32)
        self.personal = np.ones(2000, np.float32)

    def train(self, interval):
        self.personal = self.personal + np.float32(0.25)
        self.weights = self.weights + (self.target - self.weights) * np.float32(self.personal.mean() / 20)

    def evaluate(self):
        return {"loss": float(self.weights.mean())}

    def get_weights(self):
        return {"w": self.weights}

    def set_weights(self, weights):
        self.weights = np.array(weights["w"])

    def save_personal_weights(self, path):
        save_file({"head": self.personal}, path)
        return True

    def load_personal_weights(self, path):
        self.personal = load_file(path)["head"]


def kind_of(path):
    """Return a file's path in its home, with `*` for digests, addresses and sequence numbers."""
    return re.sub(r"[0-9a-f]{12,}", "*", path.as_posix())


def copy_tree(source, destination):
    """Copy a directory with its hard links, which `shutil` would turn into separate files."""
    shutil.rmtree(destination, ignore_errors=True)
    subprocess.run(["cp", "-a", source, destination], check=True)


class TwoHomes:
    """The homes in `folder`, and a backup of them after the first rounds."""

    def __init__(self, folder):
        self.homes = folder / "homes"
        self.backup = folder / "backup"
        self._address = f"127.0.0.1:{free_ports(1)[0]}"
        self._recovers = False
        self._is_founder_intact = True
        trio.run(self._train, FIRST_ROUNDS)
        copy_tree(self.homes, self.backup)

    def list_files(self, name):
        """Return a home's files by kind. Empty ones have nothing that could be damaged."""
        kinds = defaultdict(list)
        for path in sorted((self.backup / name).rglob("*")):
            if path.is_file() and path.stat().st_size:
                relative = path.relative_to(self.backup / name)
                kinds[kind_of(relative)].append(self.homes / name / relative)
        return kinds

    def finish(self, paths=(), damage=None):
        """Damage files, and train to the end with the remedies that the errors give.

        Returns:
            The models that the homes serve, and the files that errors have named.
        """
        copy_tree(self.backup, self.homes)
        self._recovers = False
        for path in {path.stat().st_ino: path for path in paths}.values():  # A second flip would undo the first.
            damage(path)
        damaged = [path for path in self.homes.rglob("*") if self._is_damaged(path)]
        self._is_founder_intact = not any(path.is_relative_to(self.homes / "founder") for path in paths)
        named = []
        while len(named) <= MAX_REMEDIES:
            try:
                trio.run(self._train, ALL_ROUNDS)
                return self._read_models(), named
            except* SwarmError as errors:
                error = errors
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            named.append(self._apply_remedy(error, damaged))
        raise AssertionError(f"The remedies do not work: {named}")

    def _backup_of(self, path):
        return self.backup / path.relative_to(self.homes)

    def _is_damaged(self, path):
        return path.is_file() and path.read_bytes() != self._backup_of(path).read_bytes()

    def _apply_remedy(self, error, damaged):
        path = max((each for each in damaged if str(each) in str(error)), key=lambda each: len(str(each)), default=None)
        assert path is not None, f"The error names no damaged file: {error!r}"
        if f"Replace the directory {path.parent} with its backup" in error.hint and "recover=True" in error.hint:
            copy_tree(self._backup_of(path.parent), path.parent)
            self._recovers = True
        elif "Delete it, and join again with the ticket" in error.hint:
            path.unlink()
        else:
            assert re.search("[Rr]estore (it|the file) from a backup", error.hint), f"No remedy: {error}"
            shutil.copyfile(self._backup_of(path), path)
        return path

    def _read_models(self):
        return {
            (name, kind, tensor): values.tobytes()
            for name in NAMES
            for kind in ("latest", "best")
            for tensor, values in load_weights(self.homes / name, kind).items()
        }

    def _options(self, name):
        return {"home": self.homes / name, "learner": AutoLearner(Site(name)), "settings": PeerSettings(linger=60)}

    async def _train(self, rounds):
        async def run(peer):
            while (await peer.run()).rounds < rounds:
                await trio.sleep(0.05)

        terms = {"members": 2, "rounds": rounds, "metric": "loss", "codec": "int4", "sync_interval": 1}
        async with AsyncExitStack() as stack:
            founder = await stack.enter_async_context(
                SwarmPeer.create(listen=self._address, recover=self._recovers, **terms, **self._options("founder"))
            )
            if rounds == FIRST_ROUNDS:
                self._ticket = founder.ticket("member")
            # The further rounds have a contract of their own, to which a damaged member must find its way.
            while self._is_founder_intact and founder.status().max_rounds < rounds:
                await trio.sleep(0.05)
            member = await stack.enter_async_context(
                SwarmPeer.join(self._ticket, listen="127.0.0.1:0", **self._options("member"))
            )
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, founder)
                nursery.start_soon(run, member)
