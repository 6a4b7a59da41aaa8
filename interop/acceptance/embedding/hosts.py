"""Machines on one network, whose firewalls drop every inbound connection unless port 4001 is opened."""

import sys

from interop.support.cli_runner import Site
from interop.support.namespaces import Namespace, require_tools


def firewalled_sites(stack, folder, names, open_ports, python=sys.executable):
    """Return a terminal on each machine, and a function that cuts a machine's cable."""
    require_tools()
    switch = stack.enter_context(Namespace())
    switch("ip link add switch type bridge")
    switch("ip link set switch up")
    sites = {}
    for number, name in enumerate(names, 1):
        host = stack.enter_context(Namespace())
        host.cable("eth0", switch, f"to-{name}")
        switch(f"ip link set to-{name} master switch")
        host(f"ip address add 10.7.0.{number}/24 dev eth0")
        exception = "tcp dport != 4001" if name in open_ports else ""
        rule = f"iifname eth0 {exception} tcp flags & (syn | ack) == syn drop"
        host("nft -f -", f"table ip firewall {{\nchain input {{\ntype filter hook input priority 0\n{rule}\n}}\n}}\n")
        sites[name] = Site(stack, folder / name, python, host.within)
    return sites, lambda name: switch(f"ip link set to-{name} down")
