"""The state of a chain as one site's running validator sees it, in a file that commands and metrics can read."""

import json
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from swarmp2p.common.files import write_atomically
from swarmp2p.common.liveness import running_since
from swarmp2p.control.validator.program import VALIDATOR_DIR

HEALTH_FILE = "health.json"
LOST_CHAIN_GUIDE = "docs/guides/operations/move-and-recover.md#replace-a-lost-chain"


def tolerated_failures(validators: int) -> int:
    """Return how many validators can fail or cheat without stopping the chain."""
    return (validators - 1) // 3


@dataclass(frozen=True, slots=True)
class ChainHealth:
    """A snapshot of a chain. Only `url` and `problems` are set while the site's program is not running.

    Attributes:
        url: The JSON-RPC address of the site's node.
        summary: Sentences on who validates, and which failures the chain survives now.
        problems: A message for each problem that needs attention.
        voting: The accounts of the validators that vote now.
        spare: The number of further validators that may fail. It is negative if too few vote.
        stalled: Whether waiting transactions get no block.
        seated: Whether the chain may still count on this site's node.
        replaceable: Whether the chain can continue after this site has given up its seat.
    """

    url: str
    summary: str = ""
    problems: list[str] = field(default_factory=list)
    height: int = 0
    validators: list[str] = field(default_factory=list)
    voting: list[str] = field(default_factory=list)
    spare: int = -1
    stalled: bool = False
    seated: bool = True
    replaceable: bool = False

    def depends_on(self, account: str) -> bool:
        """Return whether the chain would stop now without a site's node."""
        return self.spare == 0 and account in self.voting

    def stops_without(self, accounts: Collection[str]) -> bool:
        """Return whether some of these sites validate, and too few would vote without them."""
        lost_votes = len({*accounts} & {*self.voting})
        return any(account in self.validators for account in accounts) and self.spare < lost_votes

    def describe(self) -> list[str]:
        """Return the summary and the problems as lines."""
        return [*filter(None, [self.summary]), *self.problems]

    def gauges(self) -> Iterator[tuple[str, str, int]]:
        """Yield the name, description and value of each Prometheus metric."""
        yield "chain_height", "Number of the latest block at this site's validator.", self.height
        yield "chain_validators", "Number of validators.", len(self.validators)
        yield "chain_validators_voting", "Number of validators that vote now.", len(self.voting)
        yield (
            "chain_spare_validators",
            "Further failures that the chain survives. Negative without a quorum.",
            self.spare,
        )
        yield "chain_stalled", "1 if waiting transactions get no block, otherwise 0.", int(self.stalled)

    def save(self, directory: Path) -> bool:
        """Write the file in a node's directory, and return whether that worked. No outdated one remains on a full disk."""
        try:
            write_atomically(directory / HEALTH_FILE, json.dumps(asdict(self)).encode(), flush=False)
        except OSError:
            with suppress(OSError):
                (directory / HEALTH_FILE).unlink()
            return False
        return True


def find_running_node(home: Path) -> Path | None:
    """Return the directory of the validator that runs in a home, if any."""
    directories = (path.parent for path in home.glob(f"{VALIDATOR_DIR}/*/{HEALTH_FILE}"))
    return next(filter(running_since, directories), None)


def read_chain_health(home: Path) -> ChainHealth | None:
    """Return what the validator in a home sees, or None if none is running."""
    with suppress(OSError, ValueError, TypeError):
        if directory := find_running_node(home):
            return ChainHealth(**json.loads((directory / HEALTH_FILE).read_bytes()))
    return None
