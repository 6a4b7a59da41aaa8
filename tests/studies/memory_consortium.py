"""Real services in one process, on a virtual clock, with in-memory connections.

The documents, links, scheduler, reviews, run folders, tunnels and gates are the product's. TLS, the blockchain and the
training script are replaced: a test decides what a run's chain shows, and a node's update describes its own settings.
"""

import json
import os
from contextlib import asynccontextmanager, suppress
from functools import cache
from itertools import count
from types import SimpleNamespace

import numpy as np
import safetensors.numpy
import trio
import trio.testing

from swarmp2p.control.audit.record import record_path
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.validator import program
from swarmp2p.core.errors import PeerUnreachable, SwarmError
from swarmp2p.dataplane.content.unixfs import hash_bytes
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS
from swarmp2p.peer.extension import Swarm
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.state.hooks import ExtensionHooks
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.project.member_background_tasks import MemberNodeServices
from swarmp2p.studies import commands, service
from swarmp2p.studies.documents import address_of
from swarmp2p.studies.proposals import program_kinds
from swarmp2p.studies.results import run_folder
from swarmp2p.studies.runs import collection, founding, participation, scheduler, start_model
from swarmp2p.studies.runs.script_jobs import staged_first_model
from swarmp2p.studies.transport import channel, network
from swarmp2p.studies.transport.channel import Channel
from swarmp2p.studies.transport.tunnels import peer_address
from tests.studies.site_folders import IDS

MODEL = safetensors.numpy.save({"w": np.zeros(2, np.float32)})
MODEL_DIGEST = hash_bytes(MODEL).digest
_short_draft_text = cache(program_kinds.short_draft_text)


def record_bytes(rounds, *, complete=False):
    """Return a record that counts as audited, of a swarm whose model never changes."""
    return json.dumps([rounds, complete]).encode()


def _load_record(path, manifest):
    rounds, is_complete = json.loads(path.read_bytes())
    return SimpleNamespace(lineage=(MODEL_DIGEST,) * (rounds + 1), is_complete=is_complete, best=MODEL_DIGEST)


class MemoryNode:
    """A run's node. It sends its updates to south through the service's real tunnel.

    Its steps reach the real `RoundGate` through the extension that `MemberNodeServices.peer_options` gives to a real peer.
    """

    def __init__(self, folder, proxy, nursery):
        self.folder, self.manifest = folder, load_manifest(folder / "swarm.toml")
        self.run, self.sharing = StudyRunSettings.load(folder), NodeSettings.load(folder / "me")
        self.stored_models = SimpleNamespace()
        self.store = SimpleNamespace(me=self.manifest.founders[self.run.sites.index(IDS[folder.parents[3].name])])
        self.config, self.exit_code, self.left_out, self.head = self.manifest.config(), None, (), None
        self._stream, remote = trio.testing.memory_stream_pair()
        self.record = SimpleNamespace(require=lambda: None)
        self.show(0)
        runner = SimpleNamespace(folder=ProjectDir(folder), home=folder / "me")
        services = MemberNodeServices(runner, self.manifest, print, None)
        self.extensions = ExtensionHooks()
        for extension in services.peer_options({})["extensions"]:
            extension.start(Swarm(self, nursery))
        nursery.start_soon(self._connect, proxy, remote)

    async def _connect(self, proxy, remote):
        target = peer_address(IDS["south"])
        await self._stream.send_all(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
        with suppress(*CONNECTION_ERRORS):
            await proxy(remote)

    def show(self, merged_rounds, extra_members=()):
        """Change what the run's chain claims."""
        addresses = [*self.manifest.founders, *extra_members]
        members = [SimpleNamespace(address=item, index=index, mask_key=b"") for index, item in enumerate(addresses)]
        self.view = SimpleNamespace(
            merged_rounds=merged_rounds, members=members, seed=b"",
            head=self.head or bytes([self.run.rounds_done + merged_rounds]), member_at=members.__getitem__,
            member=dict(zip(addresses, members, strict=True)).get,
            wait_for=sum(1 << index for index, site in enumerate(self.run.sites) if site not in self.left_out),
        )  # fmt: skip

    def write_record(self):
        path = record_path(self.folder / "me", self.manifest)
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(record_bytes(self.view.merged_rounds))

    async def send_after(self, steps, message):
        """Take the steps of a round, and then send `message` unless one of them was refused."""
        with suppress(SwarmError, *CONNECTION_ERRORS):
            for step in steps:
                for check in self.extensions.checks:
                    check(step)
            await self._stream.send_all(json.dumps(message).encode() + b"\n")

    def poll(self):
        return self.exit_code

    async def wait(self):
        await trio.sleep_forever()


class MemoryConsortium:
    """The services that have been started, by name. `answer(channel)` serves their connections to south."""

    def __init__(self, sites, nursery, monkeypatch, answer):
        self.sites, self.services, self.nodes, self.output = sites, {}, {}, []
        self.on_evaluation = lambda: None
        self._nursery, self._answer, self._proxies, self._ports, self._scopes = nursery, answer, {}, count(1), {}

        async def in_this_thread(function, *arguments, **_):
            await trio.lowlevel.checkpoint()
            return function(*arguments)

        async def skip(*_):
            await trio.lowlevel.checkpoint()

        @asynccontextmanager
        async def never_ready(*_):
            yield await trio.sleep_forever()

        async def request(own, site, message):
            return await self.request(own._store.site.id, site, **message)

        dialer = SimpleNamespace(
            pins=SimpleNamespace(wrap_socket=lambda stream, **_: stream),
            puncher=SimpleNamespace(),
            book=SimpleNamespace(relays=()),
            relays_changed=trio.Event(),
        )
        for owner, name, value in (
            (trio.to_thread, "run_sync", in_this_thread),
            (program, "find_program", lambda: None),
            (os, "fsync", lambda _: None),
            (channel, "SecureStream", lambda secure: secure.stream),
            (network, "SiteDialer", lambda *_: dialer),
            (network, "_tune", lambda _: None),
            (network, "account_from_certificate", address_of),
            (network.ConnectionAndRpcRelay, "run", skip),
            (network.SiteNetwork, "_request_over_any_route", request),
            (service, "write_service_description", lambda *_: None),
            (commands, "require_runnable_script", lambda *arguments, **_: arguments[-1].write_bytes(MODEL)),
            (program_kinds, "short_draft_text", _short_draft_text),
            (scheduler, "create_first_model", lambda run: staged_first_model(run).write_bytes(MODEL)),
            (founding, "_exchange_invitations", skip),
            (participation, "wait_until_unlocked", skip),
            (participation, "open_chain_process", never_ready),
            (participation, "serve_on_loopback", self._serve_on_loopback),
            (participation, "run_command", self._run_node),
            (collection, "evaluate_model", lambda *_: self.on_evaluation() or 0.5),
            *((module, "load_record", _load_record) for module in (run_folder, start_model, collection)),
        ):
            monkeypatch.setattr(owner, name, value)

    async def start(self, name):
        async def run(task_status):
            with trio.CancelScope() as self._scopes[name]:
                ports = service.PortSettings((), ())
                await service.serve(self.sites[name], ports, self._print, task_status=task_status)

        self.services[name] = await self._nursery.start(run)

    def _print(self, line):
        self.output.append(line.encode().decode())

    def stop(self, name):
        self._scopes[name].cancel()
        del self.services[name]

    async def request(self, sender, site, **message):
        near, far = trio.testing.memory_stream_pair()
        incoming = SimpleNamespace(stream=far, certificate=sender, protocol=network.ALPN_SITE)
        if target := next((ctx.network for ctx in self.services.values() if ctx.me == site), None):
            target._nursery.start_soon(target._serve, incoming, sender)
        elif site == IDS["south"]:
            self._nursery.start_soon(self._answer, Channel(incoming, sender))
        else:
            raise PeerUnreachable("the site is offline")
        outgoing = Channel(SimpleNamespace(stream=near), site)
        await outgoing.send(**message)
        return outgoing, await outgoing.receive()

    @asynccontextmanager
    async def _serve_on_loopback(self, handler):
        self._proxies[port := next(self._ports)] = handler
        yield port

    @asynccontextmanager
    async def _run_node(self, *_, cwd, env, **__):
        name, proxy = cwd.parents[3].name, self._proxies[int(env["HTTPS_PROXY"].rpartition(":")[2])]
        async with trio.open_nursery() as nursery:
            self.nodes[name] = MemoryNode(cwd, proxy, nursery)
            try:
                yield self.nodes[name]
            finally:
                del self.nodes[name]
            nursery.cancel_scope.cancel()
