"""Finds the parts of the Makefiles that a target uses, without running Make."""

import re
from collections import defaultdict
from functools import cache

from interop.acceptance.runner.repository import Snapshot

_VARIABLE = re.compile(r"^(?:export |override )?(\w+) *[:?+!]*=.*", re.MULTILINE)
_MULTILINE_VARIABLE = re.compile(r"^define (\w+).*?^endef", re.MULTILINE | re.DOTALL)
_RULE = re.compile(r"^([^\s#:=][^\n:=]*):(?![:=])(.*(?:\n(?:\t|ifn?def |ifn?eq |else|endif).*)*)", re.MULTILINE)
_REFERENCE = re.compile(r"\$\((?:call )?(\w+)[:,)]")
_PREREQUISITE = re.compile(r"\$\(\w+\)|[\w./-]+")


@cache
def _find_definitions(makefiles: str) -> dict[str, list[str]]:
    """Return the texts of each variable and rule, without help texts and with continued lines joined."""
    text = re.sub(r" ## .*", "", re.sub(r"\\\n\s*", "", makefiles))
    definitions = defaultdict(list)
    for match in (*_VARIABLE.finditer(text), *_MULTILINE_VARIABLE.finditer(text)):
        definitions[f"variable {match[1]}"].append(match[0])
    for match in _RULE.finditer(text):
        for target in match[1].split():
            definitions[f"rule {target}"].append(match[2])
    return dict(definitions)


def definitions_used_by(target: str, files: Snapshot) -> dict[str, str]:
    """Return the text of a target's rule, of its prerequisites' rules, and of the variables that they refer to.

    The text is not expanded, so it is the same on every machine. The keys have the form `rule NAME` or `variable NAME`.
    """
    paths = sorted(path for path in files if path == "Makefile" or path.endswith(".mk"))
    definitions = _find_definitions("\n".join(files[path].content.decode() for path in paths))
    used = {}
    pending = [f"rule {target}"]
    while pending:
        name = pending.pop()
        if name in used or name not in definitions:
            continue
        used[name] = "\n".join(definitions[name])
        for text in definitions[name]:
            pending += [f"variable {variable}" for variable in _REFERENCE.findall(text)]
            if name.startswith("rule "):
                pending += [f"rule {word}" for word in _PREREQUISITE.findall(text.partition("\n")[0])]
    return used
