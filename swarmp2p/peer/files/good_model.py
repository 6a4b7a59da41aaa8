"""The note in which a member remembers its last good model across restarts, while the swarm's best one has collapsed."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarmp2p.common.home import SAVED_MODELS_FOLDER
from swarmp2p.common.state_files import read_replaceable_state, save_command_state
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address, Digest

_FILE = "good.json"


class LastGoodModel(NamedTuple):
    """A former best model, with the contract's round that merged it and this member's score of it."""

    digest: Digest
    contract_round: int
    score: float


def save_good_model(home: Path, contract: Address, model: LastGoodModel | None) -> None:
    path = home / SAVED_MODELS_FOLDER / _FILE
    if model is None:
        path.unlink(missing_ok=True)
    else:
        save_command_state(path, model._asdict() | {"digest": model.digest.hex(), "contract": contract.hex()})


def read_good_model(home: Path, contract: Address) -> LastGoodModel | None:
    with suppress(SwarmError, OSError, LookupError, ValueError):
        state = read_replaceable_state(home / SAVED_MODELS_FOLDER / _FILE)
        if state["contract"] == contract.hex():
            return LastGoodModel(bytes.fromhex(state["digest"]), state["contract_round"], state["score"])
    return None
