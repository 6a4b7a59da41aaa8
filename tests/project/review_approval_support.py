"""Two versions of a training script, and a member that reviews the change between them."""

from dataclasses import replace
from functools import partial

import trio

from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project import program_vote
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from tests.project.program_versions_support import DOMAIN, MANIFEST, A, B, change

DICTIONARY = b'label = "sick"\nfields = [{ name = "sick", type = "boolean" }]\n'
FIRST = TrainingScriptBundle({"train.py": b"rate = 0.5\n", "data.toml": DICTIONARY})
SECOND = TrainingScriptBundle({"train.py": b"rate = 0.1  # a smaller step\n", "data.toml": DICTIONARY})
TERMS = replace(MANIFEST, program=FIRST.cid).with_genesis(b"\1" * 32, 8, b"\2" * 32)


class Member:
    """A member whose node receives changes, and who runs `swarmp2p accept`."""

    def __init__(self, path):
        self.path, self.programs, self.terms, self.signed = path, TrainingScriptStore(path / "me"), TERMS, []
        FIRST.write(path / "program")
        self.programs.keep(FIRST)

    def receive(self, program, paper=None, *, alone=True):
        self.programs.keep(program)
        with self.programs.edit_state() as known:
            known.changes = {} if alone else known.changes
            known.add(paper or change(program, 1, A))

    def accept(self, reviewer):
        async def sign(paper):
            self.signed.append(paper.body)
            return paper.signed(B, DOMAIN)

        command = program_vote.ScriptChangeVoteCommand(
            TrainingScriptRunner(ProjectDir(self.path), self.path / "me"), self.terms, reviewer, sign
        )
        trio.run(partial(command._accept, has_node=True))
