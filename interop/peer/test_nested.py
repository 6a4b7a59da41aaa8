"""A swarm of three swarms of three, each member a process, whose speakers are killed in each step of an outer round."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swarmp2p.common.home import EQUIVOCATION_EVIDENCE_FOLDER, key_of
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.core.contract_events import Updated
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS
from swarmp2p.testing.local_swarms import LocalSwarms, local_swarms
from tests.peer.nested.swarms import Towards, past_of, start

pytestmark = pytest.mark.long

SWARMS = {swarm: [f"{swarm}{number}" for number in range(3)] for swarm in ("north", "south", "west")}
MEMBERS = {member: swarm for swarm, members in SWARMS.items() for member in members}
STEPS = (
    *("speak", "bring", "begin", "inner-submit", "train", "publish", "submit"),
    *("fetch", "claim", "attest", "finalize", "apply", "last-bring"),
)
ROUNDS, INNER_ROUNDS = 14, 2
SIZE = 200_000
"""Values in the model: four chunks, so that there are several slices."""
PATIENT = replace(LOCAL_SETTINGS, fetch_timeout=5.0, leader_timeout=5.0, linger=240.0)


class Members:
    """The members' processes."""

    def __init__(self, swarms: LocalSwarms, stack: ExitStack) -> None:
        self._swarms, self._stack, self.folder = swarms, stack, swarms.outer.folder
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, member: str) -> None:
        (self.folder / f"{member}.open").unlink(missing_ok=True)
        arguments = [self.folder, MEMBERS[member], member, [*MEMBERS].index(member), SIZE, ROUNDS * INNER_ROUNDS]
        with (self.folder / f"{member}.log").open("ab") as log, (self.folder / f"{member}.json").open("wb") as out:
            command = [sys.executable, "-m", "interop.support.nested_member", *map(str, arguments)]
            process = subprocess.Popen(command, cwd=Path(__file__).parents[2], stdout=out, stderr=log)
        self.running[member] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def wait(self, what: str, done: Callable[[], object]) -> None:
        deadline = time.monotonic() + 900
        while not done():
            failed = [name for name, each in self.running.items() if each.poll() not in (None, 0, -signal.SIGKILL)]
            assert not failed, (self.folder / f"{failed[0]}.log").read_text()[-3000:]
            assert any(each.poll() is None for each in self.running.values()) or done(), f"all ended before {what}"
            assert time.monotonic() < deadline, f"waited in vain for {what}; the logs are in {self.folder}"
            time.sleep(1)

    def killed(self) -> list[str]:
        return [name for name, each in self.running.items() if each.poll() == -signal.SIGKILL]

    def is_replaced(self, member: str) -> bool:
        """Return whether another member's key now signs for this member's swarm in the outer swarm."""
        delegate = Invitation.load(self._swarms.outer.invitation(MEMBERS[member])).invite.invitee
        own = key_of(self._swarms.inner[MEMBERS[member]].home(member) / "outer").address
        signs = trio.run(past_of, self._swarms.outer.manifest)[0].owned_by(delegate)
        return signs is not None and signs.address not in (own, delegate)

    def see_replaced(self, step: str, then: str | None) -> None:
        """Wait until a speaker is killed at `step` and replaced, restart it, and schedule a kill at `then`."""
        self.wait(f"a speaker to be killed at {step}", self.killed)
        (member,) = self.killed()
        began = time.monotonic()
        self.wait(f"another speaker after {step}", lambda: self.is_replaced(member))
        print(f"{step}: {member} killed, and replaced after {time.monotonic() - began:.0f} s")
        self.start(member)
        self.wait(f"{member} to be back", (self.folder / f"{member}.open").exists)
        if then is not None:
            (self.folder / f"kill-at-{then}").touch()
        (self.folder / "killed").unlink()


def test_speakers_are_killed_in_each_step_and_all_nine_end_with_one_model(tmp_path: Path) -> None:
    inner, outer = {"settings": PATIENT, "grace": 5}, {"settings": PATIENT, "grace": 300, "merge_timeout": 120}
    with ExitStack() as stack:
        settings = {"rounds": ROUNDS, "inner_rounds": INNER_ROUNDS, "inner": inner, "outer": outer}
        swarms = stack.enter_context(local_swarms(start(SIZE), SWARMS, folder=tmp_path, metric="accuracy", **settings))
        members = Members(swarms, stack)
        (tmp_path / f"kill-at-{STEPS[0]}").touch()
        for member in MEMBERS:
            members.start(member)
        for step, then in zip(STEPS, [*STEPS[1:], None], strict=True):
            members.see_replaced(step, then)
        members.wait("the end", lambda: all(each.poll() == 0 for each in members.running.values()))
        view, records = trio.run(past_of, swarms.outer.manifest, ["Updated"])
    ends = [json.loads((tmp_path / f"{member}.json").read_text()) for member in MEMBERS]
    files = [hash_file(tmp_path / f"{member}.safetensors") for member in MEMBERS]
    print("all nine have", ends[0]["head"], "after", view.merged_rounds, "merges in", view.round, "rounds")
    assert all(each == ends[0] for each in ends), "what the learners have"
    assert ends[0]["head"] == cid_text(view.head, files[0].size)
    assert {each.digest for each in files} == {view.head}
    # Whichever member was the speaker, each update trained from the outer head for exactly `INNER_ROUNDS` rounds.
    assert (view.merged_rounds, ends[0]["batches"]) == (ROUNDS, ROUNDS * INNER_ROUNDS)
    weights = {each.weight for each in records if isinstance(each, Updated)}
    assert weights >= {sum(Towards(number).weight for number in range(first, first + 3)) for first in (0, 3, 6)}
    assert not [*tmp_path.glob(f"**/{EQUIVOCATION_EVIDENCE_FOLDER}/*")], "nobody has seen a contradiction"
