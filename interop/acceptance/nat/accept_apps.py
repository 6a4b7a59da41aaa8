"""Apps behind NATs: the README's example, and the loss of a founder or a relay."""

import json
import re
import time
from contextlib import ExitStack

import pytest

from interop.support.cli_runner import LIMIT
from interop.support.nat import Internet, bytes_sent, release, start_app
from interop.support.validator_sites import NAMES
from tools.revisions import ROOT

ROUNDS = 4


def assert_one_result(sites):
    outputs = [site.service.ends() for site in sites]
    print(*outputs, sep="\n")
    assert not any("Traceback" in output for output in outputs)
    assert len({re.search(rf"result {ROUNDS} (\S+)", output)[1] for output in outputs}) == 1


def start_swarm(sites, seat=None, **options):
    """Let the first site found a swarm for all of them, and wait for its first model."""
    founder, *partners = sites
    start_app(founder, members=len(sites), rounds=ROUNDS, tickets={site.name: seat for site in partners}, **options)
    for site in partners:
        start_app(site, founder.service.until(rf"ticket {site.name} (\S+)\n")[1])
    for site in sites:
        site.service.until("model 1")


def test_the_readmes_example_needs_only_a_relay(tmp_path):
    script = re.search(r"(?s)```python untried\n(.*?)```", (ROOT / "README.md").read_text())[1]
    with ExitStack() as stack:
        internet = Internet(stack, tmp_path)
        relay, string = internet.start_relay()
        north, south, east = sites = [internet.add_host_behind_nat(name) for name in NAMES[:3]]
        script, count = re.subn(r"members=3, ", f"members=3, relay={string!r}, ", script)
        assert count == 1
        for site in sites:
            (site.folder / "digits.py").write_text(script)
        apps = [north.start("python", "digits.py", 0)]
        tickets = apps[0].until(r"(?m)^(\S+-[a-z2-7]{99,})\n(\S+-[a-z2-7]{99,})\n").groups()
        apps.append(south.start("python", "digits.py", 1, tickets[0]))
        deadline = time.monotonic() + LIMIT
        while not [*(south.folder / "state-1").rglob("status.json")]:  # A file has no event to wait for.
            assert time.monotonic() < deadline, apps[1].said
            time.sleep(0.1)
        status = json.loads(south("status", "--home", "state-1", "--json"))
        assert (status["source"], len(status["members"])) == ("chain", 2)

        apps.append(east.start("python", "digits.py", 2, tickets[1]))
        apps[2].until("round ")
        before = [*map(bytes_sent, [relay, *sites])]
        outputs = [app.ends() for app in apps]
        relayed, *sent = (bytes_sent(host) - start for host, start in zip([relay, *sites], before, strict=True))
        print(f"After the first round, the relay sent {relayed} bytes, and the members {sent}.", *outputs, sep="\n")
        assert len({re.search(r"model (\S+), accuracy", output)[1] for output in outputs}) == 1
        assert relayed < sum(sent) / 6  # Without hole punching, the relay sends as much as all members together.
        assert "stopped" in south("status", "--home", "state-1").lower()


@pytest.mark.needs("validator")
@pytest.mark.parametrize(("lost", "nat"), [("founder", "ordinary"), ("relay", "random ports")])
def test_four_validators_with_two_relays_finish_after_a_loss(tmp_path, lost, nat):
    """Hole punching fails at NATs that randomize ports, so all their traffic depends on the first relay."""
    with ExitStack() as stack:
        internet = Internet(stack, tmp_path)
        relays, strings = zip(*map(internet.start_relay, ["first-relay", "second-relay"]), strict=True)
        sites = [internet.add_host_behind_nat(name, nat) for name in NAMES]
        start_swarm(sites, validators=True, grace=5, relay=strings)
        for site in sites:
            site.service.until("continues without any 1")
        if lost == "founder":
            sites.pop(0).lose()
        else:
            assert bytes_sent(relays[0]) > bytes_sent(relays[1])
            relays[0].lose()
        lost_at = time.monotonic()
        release(*sites)
        sites[-1].service.until("model [2-9]")
        print(f"The next merge came after {time.monotonic() - lost_at:.0f} s.")
        assert_one_result(sites)


@pytest.mark.needs("validator")
@pytest.mark.parametrize("seat", [None, True], ids=["default seats", "ten seats"])
def test_ten_members_behind_a_relay_finish_after_the_loss_of_their_founder(tmp_path, seat):
    with ExitStack() as stack:
        internet = Internet(stack, tmp_path)
        _, string = internet.start_relay()
        sites = [internet.add_host_behind_nat(f"site-{number}") for number in range(10)]
        start_swarm(sites, seat, validators=True, grace=5, relay=string)
        founder, *others = sites
        founder.service.until(f"continues without any {3 if seat else 1}")
        founder.lose()
        lost_at = time.monotonic()
        release(*others)
        others[-1].service.until("model [2-9]")
        print(f"The next merge came after {time.monotonic() - lost_at:.0f} s.")
        assert_one_result(others)
