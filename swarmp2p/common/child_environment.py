"""The command lines and environments of child processes."""

import os
import site
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress

from swarmp2p.core.errors import ConfigError

PEER_CONNECTION_ENV_VAR = "SWARMP2P_PEER"
"""The environment variable that gives a training script its sockets, directories and simulation partition, as JSON."""
_PACKAGE_PARENT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def environment_without_node_secrets() -> dict[str, str]:
    """Return this process's environment without swarmp2p's variables, which hold the key's password and API tokens."""
    return {name: value for name, value in os.environ.items() if not name.startswith("SWARMP2P_")}


def swarmp2p_command(*arguments: str) -> list[str]:
    """Return the command line that runs `swarmp2p` in this interpreter. Start it with `with_import_path`.

    Raises:
        ConfigError: If this program is frozen, so that its executable would start the program again.
    """
    if getattr(sys, "frozen", False) or not sys.executable:
        raise ConfigError(
            f"Cannot start `swarmp2p {arguments[0]}`, because this program has no Python interpreter to run it with.",
            "Run the program with `python`, or pass the URL of an existing blockchain node as `rpc`.",
        )
    return [sys.executable, "-P", "-m", "swarmp2p", *arguments]


def with_import_path(environment: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return an environment, by default this process's, in which Python also searches what was added to `sys.path`."""
    variables = dict(os.environ if environment is None else environment)
    entries = [*dict.fromkeys(_import_path())]
    standard = _standard_import_path()
    while entries and entries[-1] in standard:  # The earlier ones stay, which preserves the order.
        entries.pop()
    if entries:
        variables["PYTHONPATH"] = os.pathsep.join(entries)
    return variables


def _import_path() -> Iterator[str]:
    """Yield the absolute entries of `sys.path`, without the directories whose scripts could shadow a package."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    own_directories = {os.path.dirname(os.path.realpath(script))} if script else set()
    with suppress(OSError):
        own_directories.add(os.getcwd())
    own_directories.discard(os.path.realpath(_PACKAGE_PARENT))
    for entry in sys.path:
        if not isinstance(entry, str) or os.pathsep in entry:
            continue
        # The finder of a relative entry remembers the directory from before any `chdir`.
        path = str(getattr(sys.path_importer_cache.get(entry), "path", entry)) or os.curdir
        if (os.path.isabs(path) or os.path.exists(path)) and os.path.realpath(path) not in own_directories:
            yield os.path.abspath(path)


def _standard_import_path() -> set[str]:
    library = sysconfig.get_path("stdlib")
    archive = f"python{sys.version_info.major}{sys.version_info.minor}.zip"
    entries = [library, os.path.join(library, "lib-dynload"), os.path.join(os.path.dirname(library), archive)]
    return {os.path.abspath(entry) for entry in (*entries, *site.getsitepackages())}
