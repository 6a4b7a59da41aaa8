"""Recognizes the default script for tables. It passes the columns on unchanged, so its model predicts without it."""

import hashlib
import re
from importlib import resources

_RELEASED_DIGESTS = frozenset(
    {
        "fb4794d9d09148a9db7c8e91d644497ca0ba75cddd99cf0320d5cdee2137d027",
        "4af2499537aaff05ff322bdcc62c19911357e8013e0e11ab4a373aa3858af73a",
        "609bf6003837b0780bd56779a6160ba785f559882434b66ebd2804136284b9c8",
        "6fff955c21a995d316e8f4336be4720b0a43c890215682145cf5b9afcdcbddd3",
    }
)
"""The results of `_digest` for the templates of earlier releases, from 0.3.0 to 0.6.0."""
_IGNORED_PATTERN = re.compile(
    r'#[^\n"]*$|^ *#.*$|(?<=^label = patients\.pop\()"(?:[^"\\]|\\.)*"(?=\)$)'
    r"|^    (?:l2|max_trees|learning_rate|max_depth|min_samples_leaf|validation_fraction)=.*$",
    re.MULTILINE,
)


def is_default_script(script: bytes) -> bool:
    """Return whether a script is a default one, apart from its comments, its label and the learner's settings."""
    template = resources.files("swarmp2p.project.templates").joinpath("table_sklearn.py").read_bytes()
    return _digest(script) in {_digest(template), *_RELEASED_DIGESTS}


def _digest(script: bytes) -> str:
    text = _IGNORED_PATTERN.sub("", script.decode(errors="replace").replace("\r\n", "\n"))
    return hashlib.sha256("\n".join(filter(None, map(str.rstrip, text.splitlines()))).encode()).hexdigest()
