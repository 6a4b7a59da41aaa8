"""A fleet whose founder and devices are all behind NATs."""

import re
import shutil
from contextlib import ExitStack

from safetensors.numpy import save_file

from interop.support import embedded_app
from interop.support.nat import Internet

DRAFT = """
model.file = "first.safetensors"
members.initial = 3
rounds = { max_rounds = 100000, sync_interval = 1, min_updates = 2 }
timing = { interval = 1, every = 1, grace = 3 }
"""


def latest_round(command):
    return max(map(int, re.findall(r"round number (\d+) merged", command.said)), default=0)


def wait_for_more_rounds(device, count=2):
    """Wait for merges after those that a device has already reported."""
    seen = len(re.findall(r"round number \d+ merged", device.said))
    device.until(rf"(?s)\A(?>.*?round number \d+ merged){{{seen + count}}}")


def test_a_fleet_survives_restarts_of_a_device_and_of_the_relay_and_excludes_a_revoked_device(tmp_path):
    """The NATs randomize ports, so that every connection depends on the relay."""
    names = ["restarted", "steady", "stolen"]
    with ExitStack() as stack:
        internet = Internet(stack, tmp_path)
        relay, string = internet.start_relay()
        founder = internet.add_host_behind_nat("founder", "random ports")
        restarted, steady, stolen = sites = [internet.add_host_behind_nat(name, "random ports") for name in names]
        save_file(embedded_app.Counter().weights, founder.folder / "first.safetensors")
        (founder.folder / "draft.toml").write_text(DRAFT)
        founder.start("fleet", *names, "--relay", string).until("are in tickets/")

        def start(site, *options):
            site.service = site.start("run", "embedded_app:Counter", *options)

        for site in sites:
            shutil.copy(founder.folder / "tickets" / f"{site.name}.ticket", site.folder / "ticket")
            shutil.copy(embedded_app.__file__, site.folder)
            start(site, "--ticket", "ticket")
        for site in sites:
            site.service.until("included 3")

        restarted.kill_service()
        (restarted.folder / "ticket").unlink()
        start(restarted)
        restarted.service.until("included 3")

        relay.kill_service()
        relay.start("relay").until(f"{string}\n")
        for site in sites:
            wait_for_more_rounds(site.service)

        assert "Revoked stolen" in founder("fleet", "--revoke", "stolen")
        assert "no longer a member" in stolen.service.ends(1)
        held = {*stolen.folder.glob(".swarmp2p/content/**/*")}
        assert held
        wait_for_more_rounds(steady.service)
        assert latest_round(stolen.service) < latest_round(steady.service)
        start(stolen)
        stolen.service.until("Error|WARNING")
        wait_for_more_rounds(steady.service)
        print(stolen.service.said)
        assert latest_round(stolen.service) == 0
        assert {*stolen.folder.glob(".swarmp2p/content/**/*")} <= held
