"""Steps and checks for consortia on the chain that the sites run together."""

import time

from swarmp2p.control.audit.record import load_record, record_path
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import SwarmError

NAMES = ["north", "south", "east", "west"]
ALL_VALIDATE = "validators are east, north, south and west. It continues without any 1 of them."


def count_rounds(folder):
    """Return the number of merges in a project folder's own record."""
    try:
        manifest = load_manifest(folder / "swarm.toml")
        return len(load_record(record_path(folder / "me", manifest), manifest).lineage) - 1
    except (SwarmError, OSError):
        return 0


def wait_for_rounds(consortium, folder, count):
    consortium.wait(lambda: count_rounds(folder) >= count or time.sleep(0.5))


def destroy(site, command):
    """Unplug a site, and kill its command, with which its validator ends."""
    site.service = command
    site.lose()
    site.folder.rename(site.folder.with_name("destroyed"))


def assert_same_audited_model(sites, rounds, path="."):
    assert {count_rounds(site.folder / path) for site in sites} == {rounds}
    assert len({(site.folder / path / "best_model.safetensors").read_bytes() for site in sites}) == 1
    outputs = [command.ends() for command in [site.inside(path).start("audit") for site in sites]]
    assert all("Audit passed" in output for output in outputs), outputs
    return outputs
