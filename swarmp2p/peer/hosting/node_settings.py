"""The settings that are stored in a home directory when its member creates or joins a swarm."""

import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from swarmp2p.common.files import expand_user
from swarmp2p.common.home import KEY_FILE, Home, generate_and_save_member_key
from swarmp2p.common.ports import free_ports
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.dataplane.network.addresses import (
    format_host_port,
    host_and_port,
    parse_announce_address,
    parse_listen_address,
)
from swarmp2p.peer.hosting.stored_role import require_no_lost_file
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT
from swarmp2p.peer.options import EvaluationDisclosureSettings, resolve_evaluation_disclosure

NODE_SETTINGS_FILE, INVITATION_FILE = "node.json", "invitation.json"
"""The names of the files in a home directory that hold the node's settings and its invitation."""
DEVICE_STATE_FILE = "device.json"
"""A file in the home of a ticket's holder, whose key `ticket` holds the SHA-256 digest of the secret that it used.

`approved_rounds` has the rounds that `approve` has accepted for each contract, `followed` the experiments that the
member left on the founder's order, and `allows_validator` whether it takes an offered seat.
"""
CHAIN_SETTINGS_FILE = "chain.json"
"""The file in an experiment's folder with those of the settings that select its chain."""
DEFAULT_LISTEN_ADDRESSES = ("0.0.0.0:4001",)
"""The default of a founder, whose port must be known in advance to open it in a firewall."""
SHARE_NO_TEST_RESULTS_OPTION = "nothing"
"""The value of `--share-results` that withdraws a stored choice."""
DEFAULT_TEST_RESULT_SHARING_LEVEL = "table"
"""The `--share-results` choice of a site that opens or accepts a swarm for the first time. Its review states the choice."""


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """A node's stored settings. They apply to later runs of `swarmp2p open` or `swarmp2p accept`, and to `swarmp2p run`."""

    name: str = "founder"
    partners: list[str] = field(default_factory=list)
    listen: list[str] = field(default_factory=list)
    announce: list[str] = field(default_factory=list)
    rpc: list[str] = field(default_factory=list)
    days: float = 365.0
    """The duration of each founder's membership in days."""
    max_weight: int = MAX_MEMBER_AGGREGATION_WEIGHT
    """The largest sample count with which a founder may weight its updates."""
    chain_port: int = 0
    """The port of the embedded chain in this home directory, or 0 if there is none."""
    first_model_of: str = ""
    """The digest of the training script that created the folder's first model."""
    default_port: int = 0
    """The port on which the node listens unless an address names one. It is chosen early, for the review to state."""
    tell: str | None = None
    """The level at which this site discloses test results to the other members: "numbers", "table" or "exact".

    With None, the site discloses only the reports that it sends to the chain.
    """
    lend: bool = False
    """Whether this site shares its locally trained model, so that the other members can evaluate it."""
    genesis: str = ""
    """The `Genesis` of the swarm's chain if the members run it together, and otherwise an empty string."""
    validator_port: int = 0
    """The JSON-RPC port of this member's node of that chain, or 0 if it runs none."""

    @classmethod
    def load(cls, home: Path) -> "NodeSettings":
        """Read the node's settings from its state directory `home`, or return the defaults if it never had any."""
        if not os.path.exists(home / NODE_SETTINGS_FILE):
            require_no_lost_file(home, only=NODE_SETTINGS_FILE)
            return cls()
        return cls(**read_saved_command_state(home / NODE_SETTINGS_FILE))

    def save(self, home: Path) -> None:
        """Write the node's settings to its state directory `home`."""
        save_command_state(home / NODE_SETTINGS_FILE, asdict(self))

    @property
    def chain(self) -> dict[str, Any]:
        """The settings that belong to the current experiment, and not to the member."""
        return {name: getattr(self, name) for name in ("rpc", "chain_port", "genesis", "validator_port")}

    def save_chain(self, folder: Path) -> None:
        save_command_state(folder / CHAIN_SETTINGS_FILE, self.chain)

    def with_chain_of(self, folder: Path) -> "NodeSettings":
        """Return these settings for the experiment in `folder`. One that names no chain has the same as this one."""
        return replace(self, **read_saved_command_state(folder / CHAIN_SETTINGS_FILE))

    def with_genesis(self, genesis: str) -> "NodeSettings":
        """Return these settings for a chain that the members run together, or for another one if `genesis` is empty."""
        return replace(
            self, genesis=genesis, validator_port=(self.validator_port or free_ports(1)[0]) if genesis else 0
        )

    @property
    def local_chain_address(self) -> str:
        """The host and port of the embedded chain or the validator in this home, or an empty string."""
        return f"127.0.0.1:{port}" if (port := self.validator_port or self.chain_port) else ""

    def with_addresses(self, listen: Sequence[str], announce: Sequence[str]) -> "NodeSettings":
        """Return these settings with the addresses from a command line. Empty arguments keep the stored addresses."""
        return replace(self, listen=[*(listen or self.listen)], announce=[*(announce or self.announce)])

    def with_sharing(self, share_results: str | None, share_local_model: bool | None) -> "NodeSettings":
        """Return these settings with new choices of what to share with other members.

        None keeps the stored choice.
        """
        stored = (
            self.tell
            if share_results is None
            else None
            if share_results == SHARE_NO_TEST_RESULTS_OPTION
            else share_results
        )
        if share_local_model is None:
            share_local_model = self.lend and stored in ("numbers", "table", "exact")
        return replace(self, tell=stored, lend=share_local_model)

    def sharing(self, terms: Manifest) -> EvaluationDisclosureSettings:
        """Return which test results this site shares with other members, and whether it shares its local model.

        Raises:
            ConfigError: If the swarm's agreed settings (`terms`) do not allow that.
        """
        return resolve_evaluation_disclosure(terms, self.tell, self.lend)

    def with_default_port(self) -> "NodeSettings":
        """Return these settings with a free port as `default_port`, unless one is already chosen."""
        return self if self.default_port else replace(self, default_port=free_ports(1)[0])

    def listen_addresses(self, peer_id: str) -> list[str]:
        """Return each `host:port` on which the node of `peer_id` listens. Raises ConfigError for an invalid address."""
        announced = [host_and_port(parse_announce_address(text, peer_id))[1] for text in self.announce]
        default = announced[0] if announced else self.default_port
        endpoints = (host_and_port(parse_listen_address(text)) for text in self.listen or ["0.0.0.0:0"])
        return [format_host_port(host, port or default) for host, port in endpoints]


def open_or_create_home(path: str | Path) -> Home:
    """Open a home like `Home.open`, but without its warning about a new key, which is expected here."""
    require_no_lost_file(expand_user(path))
    if not os.path.exists(expand_user(path) / KEY_FILE):
        generate_and_save_member_key(expand_user(path))
    return Home.open(path)
