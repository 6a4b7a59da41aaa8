"""A swarm of four `swarmp2p run` processes, two of which use a real Kubo node."""

import signal
from pathlib import Path

from interop.dataplane.kubo_swarm_support import check_swarm_with_dying_nodes
from interop.support.kubo_node import needs_kubo
from swarmp2p.core.types import Phase

pytestmark = needs_kubo


def test_swarm_agrees_on_one_model_when_kubo_is_killed_during_a_merge(tmp_path: Path) -> None:
    check_swarm_with_dying_nodes(tmp_path, Phase.MERGING, signal.SIGKILL)
