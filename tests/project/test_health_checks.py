"""The health checks of `swarmp2p check`, and their hints."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p import BlockingSwarmPeer
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.connections.transfers import open_tls_connection_manager
from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.project.diagnostics.disk_space import estimate_peak_disk_bytes
from swarmp2p.project.diagnostics.health_checks import run_health_checks
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.cli.in_process import swarmp2p

pytestmark = pytest.mark.integration


def check(swarm: LocalSwarm, name: str, *relays: str) -> dict[str, CheckResult]:
    findings: list[CheckResult] = []
    trio.run(
        run_health_checks, replace(load_manifest(swarm.manifest), bootstrap=relays), swarm.home(name), findings.append
    )
    return {each.what: each for each in findings}


def failed_checks(findings: dict[str, CheckResult]) -> list[str]:
    return [what for what, each in findings.items() if each.mends]


def follower(swarm: LocalSwarm, name: str) -> BlockingSwarmPeer:
    return BlockingSwarmPeer.open(swarm.manifest, learner=None, **swarm.options(name))


def test_checks_report_membership_and_connectivity_problems_with_hints(
    tmp_path: Path, chain_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with local_swarm({"w": np.zeros(3, np.float32)}, ["alice", "bob"], folder=tmp_path, rpc=chain_url) as swarm:
        before = check(swarm, "alice")
        assert list(before) == ["disk", "clock", "chain", "member", "gas", "members"]
        assert [what for what, result in before.items() if result.is_routine] == ["gas"]
        assert failed_checks(before) == ["member"]
        assert "swarmp2p join" in before["member"].mends[0]
        assert failed_checks(check(swarm, "nobody")) == ["key"]

        with follower(swarm, "bob"):
            with follower(swarm, "alice"):
                while (
                    check(swarm, "alice")["members"].said
                    != "the running node is connected to 1 other member(s) (direct)"
                ):
                    pass  # The node reports its connections within seconds of being asked.
                assert "127.0.0.1:" in check(swarm, "alice")["port"].said
                capsys.readouterr()
                assert swarmp2p(tmp_path, "status", "--home", "alice", "--json") == 0
                assert {member["path"] for member in json.loads(capsys.readouterr().out)["members"]} == {None, "direct"}
            there = check(swarm, "alice")
            assert failed_checks(there) == []
            assert there["members"].said == "1 of 1 other members are reachable (direct)"
            assert swarmp2p(tmp_path, "check", "--home", "alice") == 0

        alone = check(swarm, "alice")["members"]
        assert "Connection refused" in alone.said
        assert any("in the firewall and forward the port" in mend for mend in alone.mends)
        assert swarmp2p(tmp_path, "check", "--home", "alice") == 1
        assert "FAIL members  0 of 1 other members are reachable" in capsys.readouterr().out

        async def check_with_relay(*, has_its_key: bool) -> CheckResult:
            key = Key.generate()
            async with open_host(key.secret, ["127.0.0.1:0"]) as host, open_tls_connection_manager(host, key.secret):
                where = host.multiaddrs()[0].replace(
                    str(key.peer_id), str((key if has_its_key else Key.generate()).peer_id)
                )
                return (await trio.to_thread.run_sync(check, swarm, "alice", where))["members"]

        assert "A different peer answered" in " ".join(trio.run(partial(check_with_relay, has_its_key=False)).mends)
        passed_on = trio.run(partial(check_with_relay, has_its_key=True))
        assert not passed_on.mends
        assert passed_on.said.startswith(
            "0 of 1 other members are reachable, and a relay is reachable; could not reach 0x"
        )


def test_unreachable_chain_skips_the_remaining_checks(tmp_path: Path, chain_url: str) -> None:
    with local_swarm({"w": np.zeros(3, np.float32)}, ["alice"], folder=tmp_path, rpc=chain_url) as swarm:
        text = swarm.manifest.read_text()
        assert chain_url in text
        swarm.manifest.write_text(text.replace(chain_url, "http://127.0.0.1:9"))
        silent = check(swarm, "alice")
    assert list(silent) == ["disk", "chain"]
    assert "Cannot reach any blockchain node" in silent["chain"].said
    assert silent["chain"].mends


def test_the_disk_estimate_covers_a_project_folder_and_grows_with_the_rule(tmp_path: Path, chain_url: str) -> None:
    with local_swarm({"w": np.zeros(3, np.float32)}, ["alice", "bob"], folder=tmp_path, rpc=chain_url) as swarm:
        terms = replace(load_manifest(swarm.manifest), size=10**12, initial_members=2)

    def models(**changes: object) -> int:
        return estimate_peak_disk_bytes(replace(terms, **changes)) // 10**12

    assert models() == 6
    assert models(program="a script") == 8  # `make bench-folder` measures 6, and a cluster job needs one more.
    assert models(initial_members=5) == 9
    assert models(rule=rule_from_draft("weighted_mean;wire=int8").id, update_size=10**12 // 4) > models()
    assert models(rule="not_installed/1") > models()
