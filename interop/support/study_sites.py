"""A consortium of real `swarmp2p serve` processes, on loopback or with one network namespace and firewall per site."""

import json
import re
import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any

from interop.support.cli_runner import LIMIT, Command, Site, edit, tickets_of, wait_until
from interop.support.namespaces import Namespace, require_tools
from swarmp2p.common.ports import free_ports
from swarmp2p.studies import site as site_module
from swarmp2p.studies.monitoring.overview import build_overview
from swarmp2p.studies.state import StudyState, list_studies
from swarmp2p.studies.store import DocumentStore

PORT = 443
FIREWALL = (
    "table inet firewall {{ chain incoming {{ type filter hook input priority 0; policy drop; "
    "iif lo accept; ct state established accept; {} }}; }}"
)


class Hospital(Site):
    """The terminal of one site. `address` is where it listens if it has an open port."""

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        name: str,
        address: str,
        host: Namespace | None,
        python: str = sys.executable,
    ) -> None:
        super().__init__(stack, folder / name, python, host.within if host else ())
        self.name, self.address, self.host = name, address, host
        self.service: Command | None = None

    def serve(self, *options: str) -> Command:
        """Start the site's service, and wait until it is running."""
        self.service = self.start("serve", *(["--listen", self.address] if self.address else []), *options)
        self.service.until("Serving the consortium")
        return self.service

    def kill_service(self) -> None:
        assert self.service is not None
        self.service.kill()

    def lose(self) -> None:
        """Lose the machine for good. It is unplugged first, so that no connection is closed in an orderly way."""
        if self.host is not None:
            self.host("ip link set eth0 down")
        self.kill_service()

    @cached_property
    def _store(self) -> DocumentStore:
        return DocumentStore(site_module.Site.open(self.folder))

    @property
    def store(self) -> DocumentStore:
        """The site's current documents, read without starting a process."""
        self._store.refresh()
        return self._store

    def study(self, name: str) -> StudyState | None:
        return next((study for study in list_studies(self.store) if study.directory.name == name), None)

    def overview(self) -> dict[str, Any]:
        return build_overview(self.store)

    def study_dir(self, name: str) -> Path:
        return self.folder / "studies" / name

    def inside(self, path: str) -> Site:
        """Return a terminal on the same host, in a directory below the site's folder."""
        terminal = Site(self._stack, self.folder / path, self.python, self.within)
        terminal.variables = self.variables
        return terminal

    def has_results(self, name: str) -> bool:
        """Return whether all of a study's runs have ended, and this site has stored the results of the finished ones."""
        study = self.study(name)
        notes = [run.directory / "me" / "attempt.json" for run in study.runs if run.finished] if study else []
        is_stored = all(note.exists() and json.loads(note.read_text())["settled"] for note in notes)
        return study is not None and study.status == "finished" and is_stored


class Consortium:
    """Sites that have founded a first swarm with the five commands. The first of `names` is the founder.

    Args:
        stack: Ends all processes.
        folder: The directory for the sites' folders.
        names: The sites' names.
        open_ports: The names of the sites that accept connections, besides the founder.
        namespaces: Whether each site has its own network namespace, with a firewall that drops all other connections.
        python: The interpreter of the environment in which the sites have installed swarmp2p.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        names: Sequence[str],
        open_ports: Collection[str] = (),
        *,
        namespaces: bool,
        python: str = sys.executable,
    ) -> None:
        self._stack, self._folder, self._hosts, self._python = stack, folder, 0, python
        self.switch = None
        if namespaces:
            require_tools()
            self.switch = stack.enter_context(Namespace())
            self.switch("ip link add bridge type bridge")
            self.switch("ip address add 10.77.0.254/24 dev bridge")
            self.switch("ip link set bridge up")
        self.sites: list[Hospital] = []
        for name in names:
            self.add_site(name, open_port=name == names[0] or name in open_ports)

    def add_site(self, name: str, *, open_port: bool) -> Hospital:
        """Add a host with a terminal, which has not joined anything yet."""
        self._hosts += 1
        host, address = None, f"127.0.0.1:{free_ports(1)[0]}"
        if self.switch is not None:
            host, address = self._stack.enter_context(Namespace()), f"10.77.0.{self._hosts}:{PORT}"
            self.switch.cable(f"port{self._hosts}", host, "eth0")
            self.switch(f"ip link set port{self._hosts} master bridge")
            host(f"ip address add 10.77.0.{self._hosts}/24 dev eth0")
            host("nft -f -", FIREWALL.format(f"tcp dport {PORT} accept;" * open_port))
        self.sites.append(Hospital(self._stack, self._folder, name, address * open_port, host, self._python))
        return self.sites[-1]

    def found(
        self,
        *new: object,
        rounds: int = 1,
        prepare: Callable[[Hospital], None] = lambda site: None,
        options: Sequence[str] = (),
    ) -> Command:
        """Found the first swarm, and return the founder's `open`, which goes on to train in it.

        Args:
            *new: The options of `swarmp2p new`. The default is the NumPy template with synthetic data.
            rounds: The number of rounds of the first swarm.
            prepare: Puts a site's data into its folder, before the site checks them.
            options: Further options of `swarmp2p open`.
        """
        founder, *partners = self.sites
        founder("new", "heart", *(new or ("--for", "numpy")))
        draft = founder.cd("heart") / "draft.toml"
        edit(draft, "max_rounds = 20", f"max_rounds = {rounds}")
        draft.write_text(re.sub("(?m)^purpose = .*", 'purpose = "Predict heart disease."', draft.read_text()))
        prepare(founder)
        names = [partner.name for partner in partners]
        listen = ["--listen", founder.address] if founder.address else []
        opened = founder.start("open", *names, "--name", founder.name, *listen, *options)
        accepting = []
        for partner, ticket in zip(partners, tickets_of(opened, *names), strict=True):
            if new:
                partner.start("accept", ticket, given="n\n").process.wait(LIMIT)
                partner.cd("heart")
                prepare(partner)
            accepting.append(partner.start("accept", *([] if new else [ticket]), given="y\n"))
        for partner, command in zip(partners, accepting, strict=True):
            command.ends()
            partner.cd("" if new else "heart")
        opened.until("started")
        return opened

    def found_and_serve(self, *new: object, settings: str = "", **options: Any) -> None:
        """Found the first swarm, replace `open` and `run` with `serve` at all sites, and let that swarm finish.

        `settings` is added to each site's `site.toml`.
        """
        self.found(*new, **options).interrupt()
        for site in self.sites:
            listen = json.dumps([site.address] if site.address else [])
            (site.folder / "site.toml").write_text(f"listen = {listen}\nfirst_swarm_linger = 3\n{settings}")
            site.serve()
        self.wait(lambda: all("The first swarm, heart, has stopped" in site.service.said for site in self.sites))

    def wait[ResultT](self, condition: Callable[[], ResultT], limit: float = LIMIT) -> ResultT:
        """Poll until `condition` returns a true value, and fail with all services' output if it never does."""

        def check() -> ResultT:
            result = condition()
            ended = [site.name for site in self.sites if site.service and (site.service.process.poll() or 0) > 0]
            assert result or not ended, f"The service of {ended[0]} has failed."
            return result

        return wait_until(check, self.logs, interval=0.2, limit=limit)

    def logs(self) -> str:
        return "\n".join(f"--- {site.name}\n{site.service.said[-3000:]}" for site in self.sites if site.service)

    def propose(
        self, proposer: Hospital, name: str, *new: str, study: str = "", rounds: int = 2, has_masks: bool = True
    ) -> None:
        """Create and propose a study. `study` is appended to its `study.toml`.

        A test that loses a site at an arbitrary moment turns `has_masks` off, or the run could have to wait for that site.
        """
        proposer("study", "new", name, *new)
        draft, plan = (proposer.study_dir(name) / file for file in ("draft.toml", "study.toml"))
        draft.write_text(re.sub(r"max_rounds = \d+", f"max_rounds = {rounds}", draft.read_text()))
        if not has_masks:
            draft.write_text(f'codec = "plain"\n{draft.read_text()}')
        plan.write_text(plan.read_text() + study)
        proposer("study", "propose", name)

    def approve(self, name: str, sites: Sequence[Hospital]) -> None:
        """Approve a study at `sites`, as soon as it has arrived there."""
        for site in sites:
            self.wait(lambda site=site: f"proposes the study {name}." in site.service.said)
        for command in [site.start("study", "approve", name, given="y\n") for site in sites]:
            command.ends()

    def wait_for_results(self, name: str, sites: Sequence[Hospital], limit: float = LIMIT) -> StudyState:
        """Wait until all of `sites` have a study's results, and return the first one's view of it."""
        self.wait(lambda: all(site.has_results(name) for site in sites), limit)
        return sites[0].study(name)
