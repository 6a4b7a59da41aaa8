"""The options of the interoperability tests. See README.md."""

import os
import shutil
from pathlib import Path

import pytest

from interop.support.programs import KUBO_BINARY_VARIABLE
from swarmp2p.control.terms.rpc_override import RPC_ENV_VAR
from tests.conftest import chain_url

__all__ = ["chain_url"]

DEPENDENT_OPTIONS = {
    "--kubo-api": ("--kubo-address",),
    "--chain-rpc": ("--chain-key",),
    "--relay": ("--relay-swarm", "--relay-key"),
    "--peer-command": ("--peer-role", "--peer-timeout"),
    "--device-command": ("--device-timeout",),
}
"""The options that name a tester's own service, each with the options that have no effect without it."""


def pytest_addoption(parser):
    add = parser.getgroup("interop", "swarmp2p interoperability tests (see interop/README.md)").addoption
    add("--kubo-binary", metavar="PATH", help="Start the tests' Kubo nodes with this binary.")
    add("--kubo-api", metavar="MULTIADDR", help="Test the running Kubo node with this RPC API.")
    add("--kubo-address", metavar="MULTIADDR", help="Also fetch over Bitswap from that node, at this libp2p address.")
    add("--chain-rpc", metavar="URL", help="Test the blockchain with this JSON-RPC endpoint.")
    add("--chain-key", metavar="FILE", type=Path, help="Pay for gas on that blockchain with this key.")
    add("--relay", metavar="MULTIADDR", help="Test the running relay at this address.")
    add("--relay-swarm", metavar="FILE", type=Path, help="The swarm.toml of the swarm that the relay serves.")
    add("--relay-key", metavar="FILE", type=Path, action="append", help="A member's key. Pass this option twice.")
    add("--peer-command", metavar="COMMAND", help="Test the peer that this shell command starts.")
    add("--peer-role", choices=("merge", "train"), help="Whether that peer merges (the default) or only trains.")
    add("--peer-timeout", metavar="SECONDS", type=float, help="The time that the peer has for one scenario (60).")
    add("--device-command", metavar="COMMAND", help="Test the light device that this shell command checks in once.")
    add("--device-timeout", metavar="SECONDS", type=float, help="The time that the device has for one check-in (30).")


def pytest_configure(config):
    # This variable would send the tests' peers to the tester's own blockchain.
    os.environ.pop(RPC_ENV_VAR, None)
    if (binary := config.getoption("--kubo-binary")) is not None:
        if (path := shutil.which(os.path.expanduser(binary))) is None:
            raise pytest.UsageError(f"--kubo-binary={binary} is not an executable file.")
        os.environ[KUBO_BINARY_VARIABLE] = os.path.abspath(path)
    for service, dependents in DEPENDENT_OPTIONS.items():
        for option in dependents:
            if config.getoption(option) is not None and config.getoption(service) is None:
                raise pytest.UsageError(f"{option} has no effect without {service}.")
    for option in ("--peer-timeout", "--device-timeout"):
        if (timeout := config.getoption(option)) is not None and not timeout > 0:
            raise pytest.UsageError(f"{option}={timeout:g} is not a positive number of seconds.")
    if config.getoption("--relay") is not None and (
        config.getoption("--relay-swarm") is None or len(set(config.getoption("--relay-key") or ())) != 2
    ):
        raise pytest.UsageError("--relay needs --relay-swarm, and a --relay-key for each of two members.")


def _required_options(item):
    return {option for marker in item.iter_markers("external") for option in marker.args}


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Select the tests of a tester's own service only if its options are given."""
    unselected = [item for item in items if any(config.getoption(name) is None for name in _required_options(item))]
    if unselected:
        config.hook.pytest_deselected(items=unselected)
        items[:] = [item for item in items if item not in unselected]
    for service in DEPENDENT_OPTIONS:
        if config.getoption(service) is not None and not any(service in _required_options(item) for item in items):
            raise pytest.UsageError(f"No selected test uses {service}. Select the tests in interop/external.")
