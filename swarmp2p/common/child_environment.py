"""The environment for child processes that run other people's programs."""

import os


def environment_without_node_secrets() -> dict[str, str]:
    """Return this process's environment without swarmp2p's variables, which hold the key's password and API tokens."""
    return {name: value for name, value in os.environ.items() if not name.startswith("SWARMP2P_")}
