"""A device with a storage limit, over many rounds without a pause."""

import os
import subprocess
from contextlib import ExitStack, suppress

from interop.acceptance.embedding.example_nodes import prepare_device, prepare_founder, start_device
from interop.support.cli_runner import edit

ROUNDS = int(os.environ.get("ROUNDS", "2000"))
LIMIT_MB = 5


def megabytes(folder):
    usage = subprocess.run(["du", "-sk", folder], capture_output=True, text=True, check=False).stdout
    return int(usage.split()[0]) * 1024 / 1e6


def test_a_home_stays_within_its_limit_and_the_founder_audits_every_round(tmp_path):
    with ExitStack() as stack:
        founder = prepare_founder(stack, tmp_path / "founder", rounds=ROUNDS)
        node = founder.start("fleet", "--devices", 2, "--listen", "127.0.0.1:0")
        node.until("are in tickets/")
        tickets = sorted((founder.folder / "tickets").glob("*.ticket"))
        small, large = (prepare_device(tmp_path / path.stem, number, path) for number, path in enumerate(tickets))
        edit(small / "node.conf", "MAX_STORAGE_MB=100", f"MAX_STORAGE_MB={LIMIT_MB}")
        edit(large / "node.conf", "MAX_STORAGE_MB=100", "MAX_STORAGE_MB=")
        device, _ = (start_device(stack, folder) for folder in (small, large))
        device.until("round number")
        peak = 0.0
        while device.process.poll() is None:
            assert not node.process.poll(), node.said
            peak = max(peak, megabytes(small / "home"))
            with suppress(subprocess.TimeoutExpired):
                device.process.wait(0.5)
        assert device.process.returncode == 0, device.said[-2000:]
        print(f"largest home: {peak:.2f} MB with a limit of {LIMIT_MB}, {megabytes(large / 'home'):.2f} MB without")
        print({path.name: megabytes(path) for path in founder.folder.glob("*/*") if path.is_dir()})
        assert peak <= LIMIT_MB
        node.until("Saved the (best|latest) model")
        audit = founder("audit", "--offline")
        print(audit[-1500:])
        assert f"through {ROUNDS} aggregations" in audit.replace(",", "")
        assert "covers only the rounds from" in founder("audit", "swarm.toml", "--offline", "--home", small / "home")
        assert f"{ROUNDS} rounds merged" in founder("status", "--home", small / "home").replace(",", "")
