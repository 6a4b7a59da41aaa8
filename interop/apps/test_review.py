"""A running member does what its `REVIEW.md` says. All expectations are parsed from the generated review."""

import json
import os
import re
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from interop.support.cli_runner import Site, edit, run_in_process, tickets_of
from swarmp2p.common.ports import free_ports

pytestmark = pytest.mark.real_start

RECORDER = Path(__file__).parents[1] / "support" / "recorded_connections.py"
MEMBERS = "The other members, at the addresses that they publish on the blockchain"
PROBE = """
import json, os, socket, tempfile

def can_read(path):
    try:
        os.listdir(path) if os.path.isdir(path) else open(path, "rb").close()
    except OSError:
        return False
    return True

def can_write(path):
    try:
        tempfile.TemporaryFile(dir=path).close() if os.path.isdir(path) else os.close(os.open(path, os.O_WRONLY))
    except OSError:
        return False
    return True

def files_outside(listed, directory="/"):
    for entry in os.scandir(directory):
        if entry.path not in listed:
            if entry.is_dir(follow_symlinks=False):
                yield from files_outside(listed, entry.path)
            elif not entry.is_symlink():
                yield entry.path

if os.path.exists("data/probe.json"):
    asked = json.load(open("data/probe.json"))
    mounts = [line.split()[4] for line in open("/proc/self/mountinfo")]
    found = {
        "access": {path: [can_read(path), can_write(path)] for path in asked["listed"] + asked["unlisted"] + mounts},
        "mounts": mounts,
        "files_outside": [*files_outside(set(asked["listed"]) - {os.getcwd()})],
        "interfaces": [name for _, name in socket.if_nameindex()],
        "variables": [*os.environ],
    }
    json.dump(found, open("results/probe.json", "w"))
"""


def section(review, heading):
    return re.search(rf"(?ms)^#+ {re.escape(heading)}.*?(?=^## |^### |\Z)", review)[0]


def rows(text):
    return [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in text.splitlines() if line.startswith("| ")]


def first_column(review, heading):
    return {row[0] for row in rows(section(review, heading))[2:]}


def listening_sockets(pid):
    """Return the TCP listeners and the bound UDP sockets of a process and its descendants, in its network namespace."""
    inodes, pending = set(), [pid]
    while pending:
        process = Path(f"/proc/{pending.pop()}")
        pending += [int(child) for file in process.glob("task/*/children") for child in read_or_empty(file).split()]
        for descriptor in process.glob("fd/*"):
            with suppress(OSError):
                inodes.add(os.readlink(descriptor))
    found = set()
    for kind, state in (("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")):
        for fields in map(str.split, read_or_empty(Path(f"/proc/{pid}/net/{kind}")).splitlines()[1:]):
            if fields[3] == state and f"socket:[{fields[9]}]" in inodes:
                host, port = fields[1].split(":")
                address = (
                    socket.inet_ntoa(int(host, 16).to_bytes(4, sys.byteorder)) if kind == "tcp" else f"{kind} {host}"
                )
                found.add(f"{address}:{int(port, 16)}")
    return found


def read_or_empty(path):
    with suppress(FileNotFoundError, ProcessLookupError):
        return path.read_text()
    return ""


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    """A founder and a partner who have finished a swarm, and what was observed of them."""
    top = tmp_path_factory.mktemp("review").resolve()
    with ExitStack() as stack:
        founder, partner = Site(stack, top / "founder"), Site(stack, top / "partner")
        partner.variables["HOSPITAL_SECRET"] = "marker"
        run_in_process(founder.folder, "new", "heart", "--for", "numpy")
        edit(founder.cd("heart") / "draft.toml", "max_rounds = 20", "max_rounds = 100000")
        script = founder.folder / "program/train.py"
        edit(script, "with SwarmCallback", f"{PROBE}\nwith SwarmCallback")
        edit(script, "callback.on_batch_end()", 'callback.on_batch_end()\n        __import__("time").sleep(0.02)')
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        nodes = {
            "founder": founder.start("python", "-P", RECORDER, top / "founder.log", "open", "south", "--listen", listen)
        }

        folder, archive = partner.folder / "heart", top / "archive"
        for directory in (folder / "data", archive, top / "vocabulary"):
            directory.mkdir(parents=True)
        for name in ("linked.csv", "not_linked.csv"):
            (archive / name).write_text("marker")
        (folder / "data/linked.csv").symlink_to(archive / "linked.csv")
        (folder / "data/own.toml").write_text(f'sandbox_paths = ["{top}/vocabulary"]\n')
        accept = "python", "-P", RECORDER, top / "partner.log", "accept"
        partner(*accept, *tickets_of(nodes["founder"], "south"), "--folder", folder, given="n\n", code=1)
        reviews = {name: (top / name / "heart/REVIEW.md").read_text() for name in ("founder", "partner")}
        partner.cd("heart")
        partner(*accept, "--yes", reviews["partner"].split("`")[1])

        paths = {row[0]: row[1] for row in rows(section(reviews["partner"], "What the training script can access"))}
        paths = {path: access for path, access in paths.items() if path.startswith("/")}
        unlisted = [folder / "me/key", folder / "swarm.toml", archive / "not_linked.csv", founder.folder / "me/key"]
        (folder / "data/probe.json").write_text(json.dumps({"listed": [*paths], "unlisted": [*map(str, unlisted)]}))
        nodes["partner"] = partner.start("python", "-P", RECORDER, top / "partner.log", "run")
        for node in nodes.values():
            node.until(r"(?s)(included 2.*){2}")
        listening = {name: listening_sockets(node.process.pid) for name, node in nodes.items()}
        said = nodes["partner"].interrupt()
        yield {
            "reviews": reviews,
            "listening": listening,
            "recorded": {name: {*(top / f"{name}.log").read_text().splitlines()} for name in nodes},
            "paths": paths,
            "unlisted": unlisted,
            "probe": json.loads((folder / "results/probe.json").read_text()),
            "said": said,
            "top": top,
        }


@pytest.mark.parametrize("name", ["founder", "partner"])
def test_the_listening_sockets_are_those_of_the_review(swarm, name):
    assert swarm["listening"][name] == first_column(swarm["reviews"][name], "Listening ports") != set()
    assert "does not list" not in swarm["said"]


@pytest.mark.parametrize(("name", "other"), [("founder", "partner"), ("partner", "founder")])
def test_only_the_hosts_of_the_review_are_contacted(swarm, name, other):
    listed = first_column(swarm["reviews"][name], "Outgoing connections")
    assert MEMBERS in listed
    # A member that listens on all interfaces records this machine's addresses, with the port of its own review.
    (member_port,) = (
        row[0].rpartition(":")[2]
        for row in rows(section(swarm["reviews"][other], "Listening ports"))
        if row[2].startswith("The node's port")
    )
    recorded = [line.split(" ", 1) for line in swarm["recorded"][name]]
    contacted = {address for kind, address in recorded if kind == "connect"}
    assert contacted >= listed - {MEMBERS} != set()
    for address in contacted - listed:
        host, _, port = address.rpartition(":")
        assert port == member_port, address
        socket.create_server((host, 0)).close()  # This fails unless the address belongs to this machine.
    assert {host for kind, host in recorded if kind == "resolve"} <= {each.rpartition(":")[0] for each in contacted}


def test_each_listed_path_has_the_access_that_the_review_states(swarm):
    paths, access, top = swarm["paths"], swarm["probe"]["access"], swarm["top"]
    assert {f"{top}/vocabulary", f"{top}/archive/linked.csv", f"{top}/partner/heart/results"} <= paths.keys()
    assert {path: access[path] for path in paths} == {
        path: [True, mode == "read-write"] for path, mode in paths.items()
    }


def test_the_script_reaches_nothing_that_the_review_leaves_out(swarm):
    paths, probe = swarm["paths"], swarm["probe"]
    assert all(path.exists() for path in swarm["unlisted"])
    assert [probe["access"][str(path)] for path in swarm["unlisted"]] == [[False, False]] * len(swarm["unlisted"])
    assert probe["files_outside"] == []
    for mount in {*probe["mounts"]} - {*paths}:
        if not mount.startswith(("/dev/", "/proc/")):  # The review describes these entries as a whole.
            assert not probe["access"][mount][1], f"{mount} is writable"
    assert probe["interfaces"] == ["lo"]
    assert "HOSPITAL_SECRET" not in probe["variables"]
