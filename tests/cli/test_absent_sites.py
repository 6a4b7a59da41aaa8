"""`status` and `export` agree on the invited sites that never joined."""

# ruff: noqa: F811 (the fixture `run`)

import pytest

from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.peer.hosting.stored_role import Role, write_role
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from tests.cli.released_homes import extract, run  # noqa: F401


@pytest.mark.integration
def test_both_commands_list_the_unused_tickets_of_training_sites(tmp_path, run):
    home = extract("apps", tmp_path / "app") / "north/state"
    manifest = home / "swarm.toml"
    write_role(home, load_manifest(manifest), Role.FOUNDER, [])
    TicketStore(home).put(IssuedInvitationTicket("west", days=1, max_weight=100))
    TicketStore(home).put(IssuedInvitationTicket("auditor", days=1, max_weight=0))
    status = run("status", manifest, "--home", home, "--json").json
    export = run("export", manifest, "--home", home, "--latest", "--json").json
    assert status["contributions"] == export["contributions"]
    assert [each["name"] for each in status["contributions"] if each["role"] == "absent"] == ["west"]
