"""The allow-list of what a support bundle may say about a message or an error.

A message can quote a setting, a data value or another site, so it is only ever reported as the entries that it contains.
"""

import builtins
import errno
import os
import re
import traceback
from collections.abc import Sequence
from pathlib import Path

from swarmp2p.common.terminal import SCRIPT_OUTPUT_PREFIX
from swarmp2p.core import errors

KNOWN_PHRASES = (
    # Connections
    "Cannot reach any member",
    "Could not reach the inviter",
    "DNS lookup failed",
    "no answer within",
    "are unreachable from other networks",
    "This peer listens only on",
    "A different peer answered",
    "Connection closed",
    "The proxy denied the connection",
    "The proxy requires a username and password",
    "The proxy refused the password",
    "The proxy needs an authentication method",
    "A proxy or firewall inspects TLS",
    "This kind of proxy is not supported",
    "Cannot reach the proxy",
    "not connected to the relay",
    "no site with an open port",
    "no member has connected to this port",
    "No connected member has",
    # The blockchain and the membership
    "Cannot reach any blockchain node",
    "No contract exists",
    "has insufficient funds",
    "exceeds the configured limit",
    "was not mined within",
    "The contract rejected the call",
    "has not been created yet",
    "is not a member",
    "is no longer a member",
    "has already been used",
    "The review document has changed",
    "to connect with their invitation ticket",
    "you need to check your data",
    "You have approved",
    "You have not joined",
    # This machine
    "Could not find the swarm manifest",
    "is not ready for training",
    "is password-protected",
    "is in use",
    "Free up disk space",
    "Required packages are not installed",
    "bubblewrap is not installed",
    "bubblewrap cannot run on this machine",
    "AppArmor restricts user namespaces",
    "job is queued",
    # The training script
    "disabled: the training script can read",
    "no GPU is visible",
    "reached the sandbox limit",
    "cannot read these paths",
    "imports a package that is not installed",
    "tried to access the network",
    "differs from the training script",
    "does not match the swarm's model",
    "weights cannot be published",
    "Expected one data table",
    "is empty",
)
_ERROR_NAMES = {
    name
    for module in (builtins, errors)
    for name, value in vars(module).items()
    if isinstance(value, type) and issubclass(value, BaseException)
}
_SYSTEM_ERRORS = tuple(map(os.strerror, sorted(errno.errorcode)))
_SETTINGS_FILES = ("swarm.toml", "draft.toml", "site.toml", "own.toml", "data.toml", "node.json")
_PACKAGE_DIR = Path(__file__).parents[2]


def find_known_phrases(*messages: str, also: Sequence[str] = ()) -> list[str]:
    """Return the allowed phrases that occur in `messages`, outside the lines that the training script wrote."""
    text = "\n".join(line.partition(SCRIPT_OUTPUT_PREFIX)[0] for message in messages for line in message.split("\n"))
    return [phrase for phrase in (*KNOWN_PHRASES, *_SYSTEM_ERRORS, *also) if phrase in text]


def classify_error(error: BaseException) -> list[str]:
    """Return an error's standard class, the last line of swarmp2p that it passed, and its allowed phrases."""
    name = next(base.__name__ for base in type(error).__mro__ if base.__name__ in _ERROR_NAMES)
    places = [
        f"{path.relative_to(_PACKAGE_DIR)}:{line}"
        for frame, line in traceback.walk_tb(error.__traceback__)
        if (path := Path(frame.f_code.co_filename)).is_relative_to(_PACKAGE_DIR)
    ]
    return [name, *places[-1:], *find_known_phrases(str(error), also=_SETTINGS_FILES)]


def is_allowed(text: str) -> bool:
    """Return whether a stored text is one that the functions above can return."""
    if place := re.fullmatch(r"(\w[\w/]{0,99}\.py):[0-9]{1,4}", text):
        return (_PACKAGE_DIR / place[1]).is_file()
    return text in _ERROR_NAMES or text in find_known_phrases(text, also=_SETTINGS_FILES)
