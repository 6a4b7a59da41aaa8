"""The members that `swarmp2p status` lists after some have departed."""

import json
from dataclasses import replace

import pytest
import trio
from click.testing import CliRunner

from swarmp2p.cli import cli
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.audit.record_writer import RecordWriter
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.types import VoteKind
from tests.control.chain.paid_swarm import paid_swarm

pytestmark = pytest.mark.integration


async def test_an_expelled_member_stays_listed_after_its_index_is_given_away(tmp_path):
    home = tmp_path / "0"

    async def status(manifest, *options):
        path = tmp_path / "swarm.toml"
        path.write_text(render(manifest), encoding="utf-8")
        result = await trio.to_thread.run_sync(
            CliRunner().invoke, cli, ["status", str(path), f"--home={home}", *options]
        )
        assert result.exit_code == 0, result.output
        return result.stdout

    async def members(manifest):
        return {each["address"]: each for each in json.loads(await status(manifest, "--json"))["members"]}

    async with paid_swarm(tmp_path, 5) as swarm:
        expelled, successor = (f"0x{key.address.hex()}" for key in swarm.keys[3:])
        for member in range(5):
            await swarm.enrol(member)
        await swarm.play([0, 1, 2, 3, 4], [0, 1])
        await swarm.vote(VoteKind.EXPEL, [0, 1, 2], target=3)
        await swarm.contract(4).leave()
        at_first = (await members(swarm.manifest))[expelled]
        assert (at_first["status"], at_first["index"]) == ("barred", 3)

        await swarm.play([0, 1, 2], [0, 1])
        assert successor not in await members(swarm.manifest), "It has left of its own accord."
        await swarm.enrol(4)
        await swarm.submit(4)
        contract = swarm.contract(0)
        view = await contract.state()
        writer = RecordWriter(record_path(home, swarm.manifest), swarm.manifest, view.salt, contract.rpc)
        writer.open()
        for logs in await writer.read_new_logs(view.block_number):
            await writer.append(logs)

        later = await members(swarm.manifest)
        assert later[expelled] == at_first | {"index": None}
        assert (later[successor]["index"], later[successor]["submitted"]) == (3, True)
        assert await members(replace(swarm.manifest, rpc=())) == later
        assert f"- {expelled} barred" in await status(swarm.manifest)
