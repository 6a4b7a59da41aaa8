"""A fleet of 32 example nodes, of which a changing third is switched off, and one is revoked."""

import random
import re
import time
from contextlib import ExitStack

from interop.acceptance.embedding.example_nodes import prepare_device, prepare_founder, start_device
from interop.support.cli_runner import edit
from swarmp2p.dataplane.content.unixfs import parse_cid

DEVICES, OFF, SWAPPED, ROUNDS = 32, 11, 4, 8
MERGE = r"round number (\d+) merged (\S+) included (\d+)"


def test_the_fleet_keeps_merging_and_a_revoked_device_gets_no_later_model(tmp_path):
    rng = random.Random(1)
    with ExitStack() as stack:
        founder = prepare_founder(stack, tmp_path / "founder", rounds='"unlimited"')
        edit(founder.folder / "draft.toml", "grace = 10", "grace = 10\nevery = 10")
        node = founder.start("fleet", "--devices", DEVICES, "--listen", "127.0.0.1:0")
        node.until("are in tickets/")
        tickets = sorted((founder.folder / "tickets").glob("*.ticket"))
        folders = {path.stem: prepare_device(tmp_path / path.stem, number, path) for number, path in enumerate(tickets)}
        stolen, *others = folders
        off = rng.sample(others, OFF)
        running = {name: start_device(stack, folder) for name, folder in folders.items() if name not in off}

        def merges():
            return re.findall(MERGE, node.said)

        for step in range(ROUNDS):
            started_at = time.monotonic()
            count = len(merges())
            while len(merges()) == count:
                assert node.process.poll() is None, node.said
                assert time.monotonic() < started_at + 600, node.said
                time.sleep(0.2)
            print(f"{merges()[-1][2]} updates merged after {time.monotonic() - started_at:.0f} s")
            if step == ROUNDS // 2:
                running[stolen].until(MERGE)
                started_at = time.monotonic()
                assert f"Revoked {stolen}" in founder("fleet", "--revoke", stolen)
                print(f"revoked after {time.monotonic() - started_at:.0f} s")
                merged_at_revocation = len(merges())
            for name in rng.sample(sorted(running.keys() - {stolen}), SWAPPED):
                assert running[name].process.poll() is None, running[name].said
                running.pop(name).kill()
                off.append(name)
                returning = off.pop(0)
                running[returning] = start_device(stack, folders[returning])
        later = {parse_cid(cid).hex() for _, cid, _ in merges()[merged_at_revocation:]}
        assert len(later) >= 3
        assert not [path for path in folders[stolen].rglob("*") if path.is_file() and path.name[-64:] in later]
        assert [path for path in founder.folder.rglob("*") if path.name[-64:] in later]
        print(f"{node.said.count('has joined the swarm')} devices have joined")
