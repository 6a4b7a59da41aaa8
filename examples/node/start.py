"""Read `node.conf` as data, and replace this process with `swarmp2p run`. It needs only the standard library."""

import difflib
import os
import re
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

KEY_BY_OPTION = {
    "--home": "NODE_HOME",
    "--listen": "LISTEN",
    "--keep-model": "EXPORT",
    "--export": "EXPORT",
    "--announce": "ANNOUNCE",
    "--ipfs": "IPFS",
    "--max-storage-mb": "MAX_STORAGE_MB",
    "--experiment": "EXPERIMENT",
}
REQUIRED_KEYS = ("MANIFEST", "LEARNER", "NODE_HOME", "LISTEN", "EXPORT")
LEARNER_KEYS = ("READINGS", "DECIMAL_MARK", "SEND_SMALL_GROUPS", "UNSCALED_MODEL")
KNOWN_KEYS = frozenset(
    [*KEY_BY_OPTION.values(), *REQUIRED_KEYS, *LEARNER_KEYS, "TICKET", "INVITATION", "ALLOW_VALIDATOR", "RUN_OPTIONS"]
)
RUNTIME_KEY_PREFIXES = ("SWARMP2P_", "MALLOC_")
"""The prefixes of the environment variables that swarmp2p and the C library read."""

_ASSIGNMENT = re.compile(r"(?:export\s+)?([A-Za-z_]\w*)\s*=(.*)", re.ASCII)
_VALUE_PART = re.compile(r"""'[^']*'|"(?:\\.|[^"\\])*"|\s+#.*|\s+|(?:\\.|\$\{[^}]*\}|[^\s'"\\;&|<>])+|.""")
_EXPANSION = re.compile(r"\\(?P<escaped>.)|\$(?P<name>\w+)|\$\{(?P<braced>\w+)(?::-(?P<default>[^$`}]*))?\}|\$[({]|`")


class InvalidConfiguration(Exception):
    """A mistake in the configuration file. The message never repeats a value, which may be a secret."""


def read_settings(
    path: Path, environment: Mapping[str, str], warn: Callable[[str], object] = lambda message: None
) -> dict[str, str]:
    """Return `environment` with the file's settings. Quotes, `~` and variables mean what they do in a shell.

    An unknown key is set too, because a learner may read it. `warn` gets a message about it, unless a later line uses it.
    """
    try:
        text = path.read_text(encoding="utf-8-sig")
    except UnicodeError:
        raise InvalidConfiguration("it is not a UTF-8 text file. Save it with UTF-8 encoding.") from None
    settings = dict(environment)
    warning_by_key: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        assignment = _ASSIGNMENT.fullmatch(line)
        if assignment is None or "\0" in line:
            raise InvalidConfiguration(f"line {number} is not a setting. Write KEY=value, or start a comment with #.")
        try:
            settings[assignment[1]] = _parse_value(assignment[2], settings)
        except ValueError as error:
            raise InvalidConfiguration(f"{assignment[1]} in line {number} {error}") from None
        for expansion in _EXPANSION.finditer(assignment[2]):
            warning_by_key.pop(expansion["name"] or expansion["braced"], None)
        if hint := _hint_for_unknown_key(assignment[1], is_exported=assignment.start(1) > 0):
            warning_by_key[assignment[1]] = f"{assignment[1]} in line {number} is not a setting of the node. {hint}"
    for warning in warning_by_key.values():
        warn(warning)
    return settings


def _hint_for_unknown_key(key: str, *, is_exported: bool) -> str | None:
    if key in KNOWN_KEYS or key.startswith(RUNTIME_KEY_PREFIXES):
        return None
    if matches := difflib.get_close_matches(key.upper(), KNOWN_KEYS, n=1, cutoff=0.75):
        return f"Did you mean {matches[0]}?"
    return None if is_exported else "Remove it, or start the line with `export` if your learner reads it."


def _parse_value(text: str, variables: Mapping[str, str]) -> str:
    parts = [part for part in _VALUE_PART.findall(text) if not re.match(r"\s+#", part)]
    if parts and parts[0].isspace():
        del parts[0]
    value = ""
    for index, part in enumerate(parts):
        if part in tuple("'\"\\;&|<>"):
            raise ValueError(f"has a stray {part}. Remove it, or put the whole value in quotes.")
        if index and parts[index - 1].isspace() and _ASSIGNMENT.match(part):
            raise ValueError("is followed by another setting. Give each setting its own line.")
        if part.startswith("'"):
            value += part[1:-1]
        elif part.startswith('"'):
            value += _expand(part[1:-1], variables, is_quoted=True)
        else:
            value += _expand(part if index else os.path.expanduser(part), variables, is_quoted=False)
    return value


def _expand(text: str, variables: Mapping[str, str], *, is_quoted: bool) -> str:
    def replace(match: re.Match[str]) -> str:
        if escaped := match["escaped"]:
            if escaped.isalnum() and not is_quoted:  # A shell would silently drop the backslash.
                raise ValueError("has a backslash. Separate directories with /.")
            return match[0] if is_quoted and escaped not in '$`"\\' else escaped
        name = match["name"] or match["braced"]
        if name is None:
            raise ValueError("needs a shell. Write the result, or pass it in an environment variable and write $NAME.")
        if match["default"] is not None:
            return variables.get(name) or match["default"]
        if name not in variables:
            raise ValueError("uses a variable that is not set. Set it, or put the value in single quotes.")
        return variables[name]

    return _EXPANSION.sub(replace, text)


def build_command(settings: Mapping[str, str], options: Sequence[str]) -> list[str]:
    """Return the node's command line. Each of `options` replaces the setting with the same meaning."""
    uses_ticket = settings.get("TICKET") and not os.path.exists(settings.get("INVITATION", ""))
    try:
        options = [*shlex.split(settings.get("RUN_OPTIONS", "")), *options]
    except ValueError:
        raise InvalidConfiguration("RUN_OPTIONS has a stray quote or backslash. Remove it.") from None
    given = {option.partition("=")[0] for option in options}
    keys = dict(KEY_BY_OPTION)
    if not given & {"--ticket", "--invitation"}:
        keys.update({"--ticket": "TICKET"} if uses_ticket else {"--invitation": "INVITATION"})
    for key in REQUIRED_KEYS:
        if not settings.get(key):
            raise InvalidConfiguration(f"{key} has no value. Copy its line from the example's node.conf.")
    command = ["swarmp2p", "run", settings["MANIFEST"], settings["LEARNER"]]
    for option, key in keys.items():
        if settings.get(key) and option not in given:
            command += [option, settings[key]]
    if (allows_validator := (settings.get("ALLOW_VALIDATOR") or "no").lower()) not in ("yes", "no"):
        raise InvalidConfiguration("ALLOW_VALIDATOR must be yes or no.")
    if allows_validator == "yes":
        command.append("--allow-validator")
    return [*command, *options]


def main() -> int:
    """Start the node, or return an exit code after which the systemd unit does not restart it."""
    options = sys.argv[1:]
    path = Path(options.pop(0) if options and not options[0].startswith("-") else "node.conf")
    try:
        settings = read_settings(path, os.environ, lambda text: print(f"Warning: {path}: {text}", file=sys.stderr))
        command = build_command(settings, options)
    except OSError as error:
        # The name is not repeated, because people also pass their ticket here.
        print(
            f"Error: Cannot read the configuration file: {error.strerror}. Put node.conf next to `run`.",
            file=sys.stderr,
        )
        return 2
    except InvalidConfiguration as error:
        print(f"Error: {path}: {error}", file=sys.stderr)
        return 2
    # Without this limit, the C library keeps a separate pool of memory for each thread.
    settings["MALLOC_ARENA_MAX"] = settings.get("MALLOC_ARENA_MAX") or "1"
    try:
        os.execvpe(command[0], command, settings)  # The learner reads some of the settings from its environment.
    except OSError as error:
        print(f"Error: Cannot start swarmp2p: {error.strerror}. Activate the environment that has it.", file=sys.stderr)
        return 127


if __name__ == "__main__":
    sys.exit(main())
