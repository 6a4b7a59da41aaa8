"""The file by which a founder's peer tells commands that its members know more, and they order it to recover."""

from pathlib import Path

from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.files.saved_models import Merge
from swarmp2p.peer.hosting.node_settings import NodeSettings

OUTDATED_FILE = "outdated.json"
RECOVERY_FOLDER = "recovery"
FINAL_MODEL_FILE = "recovered_model.safetensors"


def mark_outdated(home: Path, contract: Address, merge: Merge, merged_in: Address) -> ConfigError:
    """Store that the founder of the swarm `contract` lacks a merge of the swarm `merged_in`, and return the error."""
    found = {
        "contract": contract.hex(),
        "round": merge.round,
        "model": merge.digest.hex(),
        "merged_in": merged_in.hex(),
        "has_finished": False,
    }
    update_command_state(home / OUTDATED_FILE, lambda state: state | found)
    return outdated_error(home)


def read_missing_merge(home: Path, contract: Address) -> Merge | None:
    state = read_saved_command_state(home / OUTDATED_FILE)
    return Merge(state["round"], 0, bytes.fromhex(state["model"])) if state.get("contract") == contract.hex() else None


def read_swarm_of_missing_merge(home: Path) -> Address | None:
    """Return the contract of the swarm that made the missing merge, if the file names it."""
    contract = read_saved_command_state(home / OUTDATED_FILE).get("merged_in")
    return None if contract is None else bytes.fromhex(contract)


def withdraw_finding(home: Path) -> None:
    """Keep only the order, because `swarmp2p fleet --recover` takes its removal to mean success."""
    update_command_state(home / OUTDATED_FILE, lambda state: {"is_ordered": state.get("is_ordered", False)})


def has_finding(home: Path) -> bool:
    """Return whether the founder has been found out of date in any swarm."""
    return "contract" in read_saved_command_state(home / OUTDATED_FILE)


def mark_finished(home: Path) -> ConfigError:
    update_command_state(home / OUTDATED_FILE, lambda state: state | {"has_finished": True})
    return outdated_error(home)


def has_nothing_to_continue(home: Path) -> bool:
    return read_saved_command_state(home / OUTDATED_FILE).get("has_finished") is True


def outdated_error(home: Path) -> ConfigError:
    is_project = bool(NodeSettings.load(home).partners)
    command = "swarmp2p open --recover" if is_project else f"swarmp2p fleet --recover --home {home}"
    if has_nothing_to_continue(home):
        return ConfigError(
            f"The swarm has finished since this founder's backup. Its last model is now in {home / FINAL_MODEL_FILE}.",
            "To train further, create a new project from that model."
            if is_project
            else f"To train further, restart the founder with more `rounds`, and run `{command}`.",
        )
    return ConfigError(
        "This founder is out of date, as it is when restored from an older backup: its members have recorded training "
        "that it lacks.",
        f"Run `{command}` to continue from the newest model that they can prove.",
    )


def order_recovery(home: Path) -> None:
    update_command_state(home / OUTDATED_FILE, lambda state: state | {"is_ordered": True})


def cancel_recovery(home: Path) -> None:
    if is_recovery_ordered(home):
        update_command_state(home / OUTDATED_FILE, lambda state: state | {"is_ordered": False})


def is_recovery_ordered(home: Path) -> bool:
    return read_saved_command_state(home / OUTDATED_FILE).get("is_ordered") is True
