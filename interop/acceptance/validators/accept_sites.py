"""Sites in separate network namespaces install only wheels, lose their founder, and change their number."""

import re
import shlex
import sys
from contextlib import ExitStack

import pytest

from interop.manual.packages_support import CHECKOUT, CONSTRAINTS, UV, done
from interop.support.cli_runner import tickets_of
from interop.support.study_sites import Consortium
from interop.support.validator_sites import (
    ALL_VALIDATE,
    NAMES,
    assert_same_audited_model,
    count_rounds,
    destroy,
    wait_for_rounds,
)
from tests.reader.blocks import blocks_of

pytestmark = pytest.mark.needs("validator", "sandbox")

NEW, OPEN, ACCEPT_WITH_PORT, ACCEPT, RUN, VALIDATING, SAVED, _, STUDY_LINE = (
    block.body.strip() for block in blocks_of(CHECKOUT / "docs/tutorials/validators.md")
)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """The interpreter of a new environment that has both wheels."""
    folder = tmp_path_factory.mktemp("wheels")
    done(*UV, "build", "--wheel", "--out-dir", folder, CHECKOUT, folder=folder)
    done(*UV, "venv", "--python", sys.executable, "environment", folder=folder)
    install = (*UV, "pip", "install", "--compile-bytecode", "--python", folder / "environment")
    (wheel,) = folder.glob("*.whl")
    done(*install, "--constraints", CONSTRAINTS, f"{wheel}[chain]", folder=CHECKOUT)  # with its [tool.uv]
    done(*install, "--no-index", "--find-links", CHECKOUT / "dist", "swarmp2p-validator", folder=folder)
    return str(folder / "environment/bin/python")


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def type_in(site, line, ticket=""):
    return site.start(*shlex.split(line.replace("TICKET", ticket))[1:], given="y\n")


def open_port(site, port):
    site.host(f"nft add rule inet firewall incoming tcp dport {port} accept")


def test_swarm_of_the_tutorial_finishes_without_its_founder(stack, tmp_path, python):
    consortium = Consortium(stack, tmp_path, NAMES, namespaces=True, python=python)
    north, *partners = consortium.sites
    open_port(north, 4001)
    open_port(partners[0], 4002)
    type_in(north, NEW).ends()
    north.cd("heart")
    north.service = type_in(north, OPEN)
    lines, tickets = [ACCEPT_WITH_PORT, ACCEPT, ACCEPT], tickets_of(north.service, *NAMES[1:])
    for site, accepting in zip(partners, [*map(type_in, partners, lines, tickets)], strict=True):
        accepting.ends()
        site.cd("heart")
        site.service = type_in(site, RUN)
    consortium.wait(lambda: all(VALIDATING in site.service.said for site in consortium.sites))
    wait_for_rounds(consortium, partners[0].folder, 3)
    sockets = [line.split() for line in north.host("ss -tuanpH").splitlines() if "swarmp2p-valida" in line]
    assert sum(fields[1] == "LISTEN" for fields in sockets) == 2
    assert all(fields[4].startswith("127.0.0.1:") for fields in sockets), sockets
    destroy(north, north.service)
    assert count_rounds(partners[0].folder) < 10
    consortium.wait(lambda: all(SAVED in site.service.said for site in partners))
    assert not any("local record" in output for output in assert_same_audited_model(partners, 20))
    assert "would not survive the loss of north" not in consortium.logs()
    print(consortium.logs())


def test_open_and_check_warn_if_only_the_founder_has_an_open_port(stack, tmp_path, python):
    consortium = Consortium(stack, tmp_path, NAMES, namespaces=True, python=python)
    opened, warning = consortium.found(options=["--validators"]), "Training would not survive the loss of north"
    assert "at least one partner must accept connections" in opened.said
    for command in [opened, *(site.start("run") for site in consortium.sites[1:])]:
        command.until(warning)
    assert re.search(f"FAIL validator .*\n  {warning}", consortium.sites[1]("check", code=1))


def test_study_finishes_in_the_same_swarm_without_its_proposer(stack, tmp_path, python):
    consortium = Consortium(stack, tmp_path, NAMES, ["south"], namespaces=True, python=python)
    north, *partners = consortium.sites
    consortium.found_and_serve()
    assert f"Recommended: put `{STUDY_LINE}`" in north.service.said
    consortium.propose(north, "shared", study=f"{STUDY_LINE}\n", rounds=10, has_masks=False)
    consortium.approve("shared", partners)
    assert "all of them validate" in (partners[0].study_dir("shared") / "REVIEW.md").read_text()
    wait_for_rounds(consortium, folder := partners[0].study("shared").runs[0].directory, 2)
    assert ALL_VALIDATE in north.service.said
    destroy(north, north.service)
    assert count_rounds(folder) < 8
    assert len(consortium.wait_for_results("shared", partners).runs[0].attempts) == 1
    assert_same_audited_model(partners, 10, "studies/shared/runs/main")


def approve_roster(consortium, number, voters):
    for site in voters:
        site("study", "approve", f"roster-{number}", given="y\n")
    consortium.wait(lambda: voters[-1].store.roster.number == number)


def test_consortium_grows_to_five_and_removes_one_on_one_chain_while_a_study_runs(stack, tmp_path, python):
    consortium = Consortium(stack, tmp_path, NAMES[:3], ["south"], namespaces=True, python=python)
    north, south, east = first = [*consortium.sites]
    consortium.found_and_serve(options=["--validators"])
    consortium.propose(south, "long", study=f"{STUDY_LINE}\n", rounds=10_000)
    consortium.approve("long", [north, east])
    assert "protects the history, but not availability" in (east.study_dir("long") / "REVIEW.md").read_text()
    run = south.study("long").runs[0]

    def expect_rounds_with(validators):
        consortium.wait(lambda: all(validators in site.service.said for site in first))
        wait_for_rounds(consortium, run.directory, count_rounds(run.directory) + 2)

    expect_rounds_with("Only north validates")
    for number, (name, validators) in enumerate({"west": ALL_VALIDATE, "zenith": "west and zenith. It"}.items(), 1):
        site = consortium.add_site(name, open_port=False)
        site("accept", re.search(r"swarmp2p accept (\S+)", north("invite", "--ticket", name, "--consortium"))[1])
        site.cd("heart")
        site.serve()
        approve_roster(consortium, number, first)
        site.service.until("north has begun a blockchain")
        site("study", "validators", "approve", given="y\n")
        expect_rounds_with(validators)
    north("study", "remove-site", "west")
    approve_roster(consortium, 3, first)
    expect_rounds_with("validators are east, north, south and zenith.")
    assert len(south.study("long").runs[0].attempts) == 1
    assert len({path.name for site in consortium.sites for path in (site.folder / "me/validator").iterdir()}) == 1
    assert "Audit passed" in south.inside("studies/long/runs/main")("audit")


def test_single_validator_hands_over_its_role_when_it_leaves(stack, tmp_path, python):
    consortium = Consortium(stack, tmp_path, NAMES[:3], ["south"], namespaces=True, python=python)
    north, south, east = consortium.sites
    consortium.found_and_serve(options=["--validators"])
    south("study", "remove-site", "north")
    approve_roster(consortium, 1, [north, south])
    destroy(north, north.service)
    consortium.propose(south, "after", study=f"{STUDY_LINE}\n")
    consortium.approve("after", [east])
    assert consortium.wait_for_results("after", [south, east]).runs[0].finished


def test_later_partner_of_a_swarm_runs_a_node_and_trains(stack, tmp_path, python):
    consortium = Consortium(stack, tmp_path, NAMES[:2], namespaces=True, python=python)
    opened, (north, south) = consortium.found(rounds=10_000, options=["--validators"]), consortium.sites
    (running := south.start("run")).until("merged")
    east = consortium.add_site("east", open_port=False)
    accepting = type_in(east, ACCEPT, re.search(r"swarmp2p accept (\S+)", north("invite", "--ticket", "east"))[1])
    south("vote", "sign", running.until(r"vote sign (invite-\w+)")[1], given="y\n")
    accepting.ends()
    east.cd("heart")
    east.start("run").until("Only north validates")
    opened.until("included 3")
