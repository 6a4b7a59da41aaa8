"""The search for documented import paths finds every way in which a page shows one."""

import pytest

from tests.released.documented_imports import find_import_paths


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        ("from swarmp2p import Round, Status as State  # Needs 0.3", {"Round", "Status"}),
        ("from swarmp2p.peer import (\n    Round,  # one\n    Event,\n)", {"peer", "peer.Round", "peer.Event"}),
        ("Write `from swarmp2p import simulate` at the top.", {"simulate"}),
        ("import swarmp2p.adapters.keras", {"adapters.keras"}),
        ("Run `python -m swarmp2p.testing.protocol_sim`.", {"testing.protocol_sim"}),
        ("::: swarmp2p.control.chain.fund", {"control.chain.fund"}),
        ("Import path: `swarmp2p.control.chain.fund`", {"control.chain.fund"}),
        ("swarmp2p run swarmp2p.apps.demo.learner:Learner", {"apps.demo.learner.Learner"}),
        ("See swarmp2p/peer/status/snapshot.py, the key swarmp2p.tied and ~/.swarmp2p.toml.", set()),
    ],
)
def test_import_paths_are_found(text: str, paths: set[str]) -> None:
    assert set(find_import_paths(text)) == {f"swarmp2p.{path}" for path in paths}
