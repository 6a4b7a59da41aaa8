"""Documented functions accept strings as paths, and explain under asyncio that they need trio."""

import asyncio
import inspect
import pkgutil
import re
from pathlib import Path
from typing import get_args

import numpy as np
import pytest
import trio

import swarmp2p
from swarmp2p import ConfigError
from swarmp2p.common import Home, Key, load_key, save_key
from swarmp2p.control.admin import found, invite, join
from swarmp2p.control.chain import RpcClient
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.ml.merge import write_weights
from swarmp2p.testing.local_swarm import local_swarm

PAGES = Path(__file__).parents[1] / "docs" / "reference" / "python"
DRAFT = """
name = "app"
purpose = "trying out"
chain.rpc = ["{}"]
model.file = "first.safetensors"
members.founders = ["0x{}"]
rounds.sync_interval = 1
timing.interval = 1
"""

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def documented():
    """The documented functions and classes, except for those that import an ML framework."""
    text = "".join(page.read_text() for page in sorted(PAGES.glob("*.md")) if page.stem != "frameworks")
    return [pkgutil.resolve_name(name) for name in re.findall(r"(?m)^Import path: `(\S+)`", text) if "onnx" not in name]


def test_every_path_parameter_accepts_a_string(documented):
    classes = [Invitation, *filter(inspect.isclass, documented)]
    methods = [method for each in classes for name, method in inspect.getmembers(each) if not name.startswith("_")]
    accepts_string = {
        f"{function.__qualname__}({name})": str in get_args(annotation)
        for function in filter(inspect.isroutine, documented + methods)
        for name, annotation in getattr(function, "__annotations__", {}).items()
        if name != "return" and Path in (annotation, *get_args(annotation))
    }
    assert "found(draft)" in accepts_string
    assert [name for name, accepts in accepts_string.items() if not accepts] == []


def test_every_async_function_names_trio_under_asyncio(documented):
    async def start(call):
        await (call if inspect.isawaitable(call) else call.__aenter__())

    hints = {}
    for function in filter(inspect.isfunction, documented):
        inner = inspect.unwrap(function)
        parameters = [
            name
            for name, each in inspect.signature(function).parameters.items()
            if each.kind is not each.VAR_POSITIONAL
        ]
        # Only `open_money`, which is checked, provides the argument `money`.
        if (inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner)) and "money" not in parameters:
            with pytest.raises(ConfigError, match=r"trio\.run") as caught:
                asyncio.run(start(function(**dict.fromkeys(parameters))))
            hints[function.__name__] = caught.value.hint
    assert all("SwarmPeer.create" in hints[name] for name in ("found", "serve_chain", "run_validators"))
    with pytest.raises(ConfigError, match=r"trio\.run"):
        asyncio.run(start(RpcClient(["http://chain.invalid"])))


def test_a_swarm_is_founded_from_asyncio_as_the_hint_says_with_strings_as_paths(tmp_path, monkeypatch):
    async def main():
        manifest = (await found("draft.toml", home, genesis="first.safetensors")).manifest
        invitation = await invite(manifest, home.key, home.key.address, max_weight=1, days=1)
        invitation.save("invitation.json")
        assert Invitation.load("invitation.json") == invitation
        await join(manifest, home.key, invitation, genesis="first.safetensors")

    monkeypatch.chdir(tmp_path)
    key = Key.generate()
    save_key(key, "key")
    assert load_key("key").address == key.address
    with local_swarm({"w": np.zeros(1, np.float32)}, ["ann"]) as other, Home.open("home") as home:
        write_weights(str(other.folder / "genesis.safetensors"), "first.safetensors")
        Path("draft.toml").write_text(DRAFT.format(other.rpc, home.key.address.hex()))
        asyncio.run(asyncio.to_thread(trio.run, main))


def test_dir_lists_the_public_names():
    assert {"SwarmPeer", "load_weights", *swarmp2p.__all__} <= set(dir(swarmp2p))
