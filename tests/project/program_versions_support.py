"""Keys, training scripts, a signature tally and signed proposals for tests of script changes."""

from dataclasses import replace

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, TrainingScriptChangeProposal
from swarmp2p.core.messages import ProgramChange
from swarmp2p.project.program_versions import ScriptChangeSignatureTally
from swarmp2p.testing.local_swarm import local_draft
from tests.core.builders import CONFIG, T0, collecting, member

A, B, C, D, STRANGER = (Key.from_seed(name) for name in "abcds")
DOMAIN, CONTRACT = b"d" * 32, b"c" * 20
FIRST, SECOND, THIRD = (TrainingScriptBundle({"train.py": text}) for text in (b"first", b"second", b"third"))
MANIFEST = replace(local_draft((A.address,), 4, 1, (), program=FIRST.cid), chain_id=1, contract=CONTRACT)
MEMBERS = tuple(member(index, address=key.address, owner=key.address) for index, key in enumerate((A, B, C, D)))
TALLY = ScriptChangeSignatureTally(MANIFEST, CONFIG, DOMAIN, replace(collecting(), members=MEMBERS), T0)


def change(program: TrainingScriptBundle, number: int, *signers: Key, days: int = 7) -> TrainingScriptChangeProposal:
    paper = TrainingScriptChangeProposal(
        1, CONTRACT, ProgramChange(program.digest, number, int(T0) + days * SECONDS_PER_DAY)
    )
    for key in signers:
        paper = paper.signed(key, DOMAIN)
    return paper
