"""Four sites run their swarm's chain together, and finish without the founder."""

from contextlib import ExitStack

import pytest
import trio

from interop.support.cli_runner import edit
from interop.support.study_sites import Consortium
from interop.support.validator_sites import ALL_VALIDATE, NAMES, assert_same_audited_model, destroy
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable

pytestmark = pytest.mark.needs("validator", "sandbox")

ROUNDS = 6


async def send_through(site, key):
    """Try to use up another site's quota through its RPC proxy."""
    address = f"/ip4/{site.address.replace(':', '/tcp/')}/p2p/{site.store.site.key.peer_id}"
    async with RpcClient([address], key=key) as rpc:
        assert await rpc.block_number()
        await rpc.call("eth_sendRawTransaction", "0x")


def test_swarm_finishes_without_its_founder(tmp_path):
    def shorten_grace_period(site):
        edit(site.folder / "draft.toml", "timing.interval", "timing.grace = 10\ntiming.interval")

    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, NAMES, NAMES, namespaces=False)
        founder, *partners = consortium.sites
        opened = consortium.found(rounds=ROUNDS, prepare=shorten_grace_period, options=["--validators"])
        review = (partners[0].folder / "REVIEW.md").read_text()
        assert all(text in review for text in ("all of them validate", "Every site can read", "one of four"))
        runs = [site.start("run", "--listen", site.address) for site in partners]
        opened.until(ALL_VALIDATE)
        runs[0].until("merged")
        destroy(founder, opened)
        assert not any("Saved the best model" in run.said for run in runs)
        for run in runs:
            run.until("Saved the best model")
        assert not any("local record" in output for output in assert_same_audited_model(partners, ROUNDS))
        assert "ok   validator The blockchain's validators are" in partners[0].start("check").until(".*validator.*")[0]
        with pytest.raises(ChainUnreachable, match="through its own node"):
            trio.run(send_through, partners[0], partners[1].store.site.key)
        assert "no votes from north, and survives no further loss" in partners[0]("health")
        runs[0].interrupt()
