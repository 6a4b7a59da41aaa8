"""Four sites with two open ports run evmd validators through their services, and survive the loss of any site."""

import re
import time
from pathlib import Path

import pytest

from interop.support.study_sites import Consortium
from swarmp2p.control.devchain.legacy.cometbft import find_evmd
from swarmp2p.studies.chain.evmd_state import established_validators
from swarmp2p.studies.results.run_folder import RunFolder

ROUNDS = 14
RUNNING = "This site's validator is running"


def evmd_processes(site):
    """Return the IDs of the evmd processes that use a site's folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            program, *arguments = (process / "cmdline").read_text().split("\0")
        except OSError:
            continue
        if program.endswith("evmd") and any(word.startswith(f"--home={site.folder}/") for word in arguments):
            found.append(int(process.name))
    return found


def rounds_done(site):
    attempt = site.study("shared").runs[0].last_deployed
    record = attempt and RunFolder(attempt).exists and RunFolder(attempt).record()
    return len(record.lineage) - 1 if record else 0


@pytest.mark.deprecated_chain
@pytest.mark.needs("evmd")
def test_rounds_continue_without_a_closed_site_and_without_the_host(stack, tmp_path):
    consortium = Consortium(stack, tmp_path, ["north", "south", "east", "west"], ["south"], namespaces=True)
    north, south, east, west = sites = consortium.sites
    consortium.found_and_serve(settings=f'evmd = "{find_evmd()}"\n')

    def wait_for_rounds(site, count):
        consortium.wait(lambda: time.sleep(1) or rounds_done(site) >= count)
        print(f"{time.strftime('%X')}: {site.name} has {rounds_done(site)} rounds.")

    north("study", "new", "shared")
    draft, plan = (north.study_dir("shared") / name for name in ("draft.toml", "study.toml"))
    draft.write_text(re.sub(r"max_rounds = \d+", f"max_rounds = {ROUNDS}", draft.read_text()))
    plan.write_text(f'chain = "validators"\n{plan.read_text()}')
    assert "no validator has been set up at" in north("study", "propose", "shared", code=1)

    south("study", "validators", "propose")
    consortium.wait(lambda: all("south proposes validators." in site.service.said for site in sites))
    assert "needs your review: validators/REVIEW.md" in west("study")
    code = re.search("`(.*)`", (west.folder / "validators" / "REVIEW.md").read_text())[1]
    approvals = [site.start("study", "validators", "approve", given="y\n") for site in (north, south, east)]
    for command in [*approvals, west.start("study", "validators", "approve", "--yes", code)]:
        command.ends()
    consortium.wait(lambda: all(RUNNING in site.service.said for site in sites))
    assert len({(established_validators(site.store).home / "config/genesis.json").read_bytes() for site in sites}) == 1

    north("study", "propose", "shared")
    consortium.approve("shared", [south, east, west])
    wait_for_rounds(south, 1)
    for site in sites:
        (pid,) = evmd_processes(site)
        sockets = [line.split() for line in site.host("ss -tuanpH").splitlines() if f"pid={pid}," in line]
        assert sum(fields[1] == "LISTEN" for fields in sockets) == 4
        assert all(fields[4].startswith("127.0.0.1:") for fields in sockets), sockets
        assert all(fields[1] == "LISTEN" or fields[5].startswith("127.0.0.1:") for fields in sockets), sockets
        listening = {line.split()[3] for line in site.host("ss -ltnH").splitlines()}
        assert {address for address in listening if not address.startswith("127.")} == {site.address} - {""}

    # Only the service is killed, so its validator has to end by itself.
    west.service.process.kill()
    west.service.process.wait()
    consortium.wait(lambda: not evmd_processes(west), limit=10)
    wait_for_rounds(south, rounds_done(south) + 2)
    west.serve()
    consortium.wait(lambda: RUNNING in west.service.said)
    wait_for_rounds(west, rounds_done(south))

    # From here on, no block is possible without the restarted validator.
    attempt = south.study("shared").runs[0].last_deployed
    assert attempt.host == north.store.site.id
    north.lose()
    assert rounds_done(south) <= ROUNDS - 2
    (run,) = consortium.wait_for_results("shared", [south, east, west]).runs

    assert run.attempts == [attempt] == [run.finished]
    assert not attempt.is_closed
    assert [rounds_done(site) for site in (south, east, west)] == [ROUNDS] * 3
    models = {(site.study_dir("shared") / "runs/main/best_model.safetensors").read_bytes() for site in sites[1:]}
    assert len(models) == 1
    assert "Audit passed" in east.inside("studies/shared/runs/main")("audit")
