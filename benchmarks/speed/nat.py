"""Time rounds of a swarm from `create` and `join` whose founder is the only member without a NAT.

    python -m benchmarks.speed.nat [NETWORK...] [--delay 20] [--revision a5528a94]

The first network is the reference for the ratios. All hosts are network namespaces without an outside route.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from benchmarks.speed import nat_member
from benchmarks.support.links import Distance, Links, enter_network, run
from tools.revisions import checkout

NAT_RULES = {
    "nat": ("masquerade", "drop"),
    "random-ports": ("masquerade fully-random", "drop"),
    "resets": ("masquerade", "meta l4proto tcp reject with tcp reset"),
}
"""For each kind of router, its translation and its answer to unsolicited packets."""
FIRST_MEASURED_ROUND = 2
"""Earlier rounds include the start."""
MAX_MODELS_SENT_BY_FOUNDER = 3.0
"""The bound per round for six members behind NATs that permit hole punching."""
TIMEOUT = 900.0


def put_behind_nat(stack: ExitStack, router: list[str], index: int, network: str) -> list[str]:
    """Make a host the router of a new one, and return the prefix that runs a command on the new one."""
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat >/dev/null"]
    holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert holder.stdout is not None
    holder.stdout.readline()
    host = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
    translation, unsolicited = NAT_RULES[network]
    rules = (
        f"table ip router {{ chain out {{ type nat hook postrouting priority 100; oifname eth0 {translation}; }};\n"
        f"chain in {{ type filter hook input priority 0; iifname eth0 {unsolicited}; }}; }}"
    )
    run(*router, "ip", "link", "add", "lan", "type", "veth", "peer", "name", "eth0", "netns", str(holder.pid))
    run(*router, "ip", "address", "add", f"192.168.{index}.1/24", "dev", "lan")
    run(*router, "ip", "link", "set", "lan", "up")
    run(*router, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    run(*router, "nft", rules)
    run(*host, "ip", "address", "add", f"192.168.{index}.2/24", "dev", "eth0")
    for device in ("lo", "eth0"):
        run(*host, "ip", "link", "set", device, "up")
    run(*host, "ip", "route", "add", "default", "via", f"192.168.{index}.1")
    return host


def measure(network: str, options: argparse.Namespace, code: Path | None) -> tuple[float, float]:
    """Return the median member's seconds per round, and the models that the founder sends per round."""
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    if code is not None:
        environment["PYTHONPATH"] = str(code)
    distance = Distance(options.delay / 1000) if options.delay else None
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        links = stack.enter_context(closing(Links(options.members, options.rate, distance)))
        members: list[subprocess.Popen[str]] = []
        role = [f"{links.address(0)}:4001", str(options.members), str(options.rounds)]
        for index in range(options.members):
            host = links.within(index)
            if index and network != "open":
                host = put_behind_nat(stack, host, index, network)
            command = [*host, sys.executable, "-P", nat_member.__file__, str(index), str(options.mib), *role]
            member = subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True)
            members.append(stack.enter_context(member))
            stack.callback(member.kill)
            if index == 0:
                assert member.stdout is not None
                tickets = json.loads(member.stdout.readline())
            role = tickets[index : index + 1]
        outputs = [member.communicate(timeout=TIMEOUT)[0] for member in members]
    if any(member.returncode for member in members):
        sys.exit(f"error: the swarm on the network {network} did not finish.")
    rounds = [[row for row in map(json.loads, text.splitlines()) if row[0] >= FIRST_MEASURED_ROUND] for text in outputs]

    def per_round(rows: list[list[float]], column: int) -> float:
        return (rows[-1][column] - rows[0][column]) / (rows[-1][0] - rows[0][0])

    return statistics.median(per_round(rows, 1) for rows in rounds), per_round(rounds[0], 2) / (options.mib * 2**20)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("networks", nargs="*", metavar="NETWORK", help=f"open, {', '.join(NAT_RULES)} (default: all)")
    parser.add_argument("--members", type=int, default=6)
    parser.add_argument("--mib", type=float, default=4, help="the model's size")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--rate", type=float, default=20, metavar="MBIT", help="each link's rate in Mbit/s")
    parser.add_argument("--delay", type=float, default=0, metavar="MS", help="the one-way delay between members")
    parser.add_argument("--revision", help="run this Git revision instead of the checkout")
    options = parser.parse_args()
    networks = options.networks or ["open", *NAT_RULES]
    if unknown := {*networks} - {"open", *NAT_RULES}:
        parser.error(f"unknown network: {min(unknown)}")
    enter_network()
    is_within_bound = True
    with ExitStack() as stack:
        code = stack.enter_context(checkout(options.revision)) if options.revision else None
        reference = None
        for network in networks:
            seconds, models = measure(network, options, code)
            reference = reference or seconds
            print(
                f"{network}: {seconds:.1f} s per round, {seconds / reference:.2f} times that of {networks[0]}. The "
                f"founder sends {models:.1f} models per round.",
                flush=True,
            )
            if network == "nat" and code is None and options.members == parser.get_default("members"):
                is_within_bound = models <= MAX_MODELS_SENT_BY_FOUNDER
    if not is_within_bound:
        sys.exit(f"error: behind NAT, the founder sends more than {MAX_MODELS_SENT_BY_FOUNDER:g} models per round.")


if __name__ == "__main__":
    main()
