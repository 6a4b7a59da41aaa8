"""A swarm of peers with IPFS nodes and without: `swarmp2p run`, a process each, beside a real Kubo for two of them."""

import signal
from pathlib import Path

from interop.dataplane.kubo_swarm_support import check_swarm_with_dying_nodes
from interop.support.kubo_node import needs_kubo
from swarmp2p.core.types import Phase

pytestmark = needs_kubo


def test_two_peers_with_kubo_and_two_without_end_with_one_head_though_kubo_dies_in_mid_round(tmp_path: Path) -> None:
    check_swarm_with_dying_nodes(tmp_path, Phase.MERGING, signal.SIGKILL)
