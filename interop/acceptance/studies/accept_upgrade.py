"""A released folder switches to `serve` in mid-training, and its results outlive the founder."""

import json
import tarfile
import time

from interop.compatibility.released_folders_support import ARCHIVES, CLOCK
from interop.released.make_folders import FIRST_ROUNDS, MORE_ROUNDS, TELL
from interop.support.cli_runner import LIMIT, Site
from interop.support.namespaces import Namespace, require_tools
from swarmp2p.control.chain.history import event_name_of
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from tests.cli.local_record_support import find


def listening_addresses(host):
    return {line.split()[3] for line in host("ss --listening --tcp --numeric --no-header").splitlines()}


def wait_for_node(site, service, text):
    """Wait until the first swarm's node, which `service` runs, has logged `text`."""
    log, deadline = site.folder / "me" / "node.log", time.monotonic() + LIMIT
    while text not in (logged := log.read_text() if log.exists() else ""):
        assert "has exited" not in service.said, service.said
        assert time.monotonic() < deadline, f"The node does not log {text!r} in time.\n{service.said}\n{logged}"
        time.sleep(0.2)


def read_results(site, *options):
    """Return the figures of the four reading commands."""
    rounds, sites, audit = (
        json.JSONDecoder().raw_decode(text[text.index("{") :])[0]
        for text in (site(command, "--json", *options) for command in ("rounds", "sites", "audit"))
    )
    site("report", "--out", "report", *options)
    tables = {path.name: path.read_text() for path in (site.folder / "report").glob("*.csv")}
    assert audit["finding"] is None
    assert len(rounds["rounds"]) >= FIRST_ROUNDS + MORE_ROUNDS
    assert {"rounds.csv", "sites.csv"} <= tables.keys()
    return rounds["rounds"], sites["models"], tables


def test_a_released_folder_is_served_and_its_record_outlives_the_founder(stack, tmp_path):
    require_tools()
    with tarfile.open(ARCHIVES[0].with_name("232e26ef.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    (clock := tmp_path / "clock").mkdir()
    next_day = int((tmp_path / "mail" / "time.txt").read_text()) + SECONDS_PER_DAY
    (clock / "sitecustomize.py").write_text(CLOCK.format(offset=next_day - time.time()))
    host = stack.enter_context(Namespace())
    founder, partner = sites = [Site(stack, tmp_path / name, within=host.within) for name in ("founder", "partner")]
    for site in sites:
        site.variables["PYTHONPATH"] = str(clock)
        site.cd("heart")
    keys = [(site.folder / "me" / "key").read_bytes() for site in sites]

    # The partner's service starts while the founder and its chain are down, and opens no port to other machines.
    service = partner.start("serve")
    service.until("Serving the consortium heart of founder and south. This site accepts no connections.")
    assert "No study has been proposed yet" in partner("study")
    assert all(address.startswith("127.") for address in listening_addresses(host))
    assert (partner.folder / "SERVICE.md").exists()
    service.process.terminate()
    service.ends()

    # The founder switches to `serve`, and the partner stays on `run`.
    service = founder.start("serve")
    service.until("This site accepts connections at")
    wait_for_node(founder, service, "started address")
    assert "Saved the best model" in partner("run", *TELL)
    wait_for_node(founder, service, "Saved the best model")
    assert json.loads(partner("status", "--json"))["merged_rounds"] == FIRST_ROUNDS + MORE_ROUNDS
    online = read_results(partner)
    assert len({(site.folder / "best_model.safetensors").read_bytes() for site in sites}) == 1
    assert [(site.folder / "me" / "key").read_bytes() for site in sites] == keys

    # The founder stops for good.
    service.process.terminate()
    service.ends()
    assert not listening_addresses(host)
    assert read_results(partner) == online

    (record,) = (partner.folder / "me" / "record").glob("*.jsonl")
    lines = [json.loads(line) for line in record.read_text().splitlines()]

    def write(kept):
        record.write_text("".join(json.dumps(line) + "\n" for line in kept))

    stops = [index for index, line in enumerate(lines) if "Stopped" in map(event_name_of, line.get("logs", ()))]
    write(lines[: stops[-1]])
    assert "incomplete" in partner("audit")
    report, _ = find(lines, "Reported")
    report["data"] = f"0x{int(report['data'][2:66], 16) + 1:064x}{report['data'][66:]}"
    write(lines)
    partner("audit", code=3)
