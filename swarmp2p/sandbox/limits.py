"""The resource limits of a sandboxed training script, with their defaults and the errors that name them."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass

from swarmp2p.ml.tabular.toml_keys import snake_case

_BYTES_PER_SIZE_UNIT = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
_BYTES_PER_SIZE_UNIT |= {"kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}
_LIMIT_VALUE_PATTERN = re.compile(rf"(\d{{1,15}}(?:\.\d+)?) ?(%|{'|'.join(_BYTES_PER_SIZE_UNIT)})", re.ASCII)
MAX_RESOURCE_LIMIT_VALUE = 1 << 62


@dataclass(frozen=True, slots=True)
class Limit:
    """The definition of one resource limit of the sandbox.

    Counts are integers, and sizes are text such as "8 GiB" or "50%" (of the machine's memory).

    Attributes:
        key: The limit's name, which `data/own.toml` also accepts in snake_case.
        subject: A description of the limited resource, for error messages.
        dry_run_default: The default for a script that the site has not approved yet.
        training_default: The default for an approved script.
    """

    key: str
    subject: str
    dry_run_default: str | int
    training_default: str | int

    def parse_amount(self, value: object) -> int | None:
        """Convert `value` to bytes or a count, or return None if it is not valid for this limit."""
        if isinstance(self.dry_run_default, int):
            number = value if type(value) is int else 0
        elif isinstance(value, str) and (match := _LIMIT_VALUE_PATTERN.fullmatch(value)):
            memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
            number = int(float(match[1]) * (memory / 100 if match[2] == "%" else _BYTES_PER_SIZE_UNIT[match[2]]))
        else:
            number = 0
        return number if 0 < number <= MAX_RESOURCE_LIMIT_VALUE else None


RESOURCE_LIMIT_DEFINITIONS = {
    limit.key: limit
    for limit in (
        Limit("memory", "memory of all its processes", "50%", "90%"),
        Limit("processes", "number of processes and threads", 2048, 16384),
        Limit("fileSize", "size of one file", "8 GiB", "256 GiB"),
        Limit("tmp", "size of /tmp", "10%", "50%"),
        Limit("sharedMemory", "size of /dev/shm", "10%", "50%"),
        Limit("output", "disk space for new output", "8 GiB", "256 GiB"),
        Limit("outputFiles", "number of new output files", 20_000, 200_000),
        Limit("printed", "printed output per hour", "16 MiB", "256 MiB"),
    )
}


@dataclass(frozen=True, slots=True)
class EffectiveResourceLimits:
    """The resource limits in force for one start of a script. Indexing by a limit's key gives bytes or a count.

    Attributes:
        overrides: The site's own values by key, which replace the defaults.
        trial: Whether the tighter defaults for a dry run of an unapproved script apply.
    """

    overrides: Mapping[str, str | int]
    trial: bool

    def _value(self, key: str) -> str | int:
        return self.overrides.get(
            key,
            RESOURCE_LIMIT_DEFINITIONS[key].dry_run_default
            if self.trial
            else RESOURCE_LIMIT_DEFINITIONS[key].training_default,
        )

    def __getitem__(self, key: str) -> int:
        amount = RESOURCE_LIMIT_DEFINITIONS[key].parse_amount(self._value(key))
        assert amount is not None, "the site's values were validated when they were read"
        return amount

    def describe(self, key: str) -> str:
        """Return the resource limit `key` as text that does not depend on the state of the machine."""
        value = self._value(key)
        return f"{value:,}" if isinstance(value, int) else value.replace("%", "% of this machine's memory")

    def exceeded_message(self, key: str) -> tuple[str, str]:
        """Return the error message and a hint on how to fix it for a training script that reached the resource limit
        `key`.
        """
        doubled = 2 * self[key]
        example = (
            doubled if isinstance(self._value(key), int) else f'"{-(-doubled // _BYTES_PER_SIZE_UNIT["MiB"])} MiB"'
        )
        return (
            f"The training script reached the sandbox limit on the {RESOURCE_LIMIT_DEFINITIONS[key].subject} "
            f"({self.describe(key)}).",
            f"If the script needs more, raise the limit in data/own.toml, for example: "
            f"sandbox_limits.{snake_case(key)} = {example}",
        )
