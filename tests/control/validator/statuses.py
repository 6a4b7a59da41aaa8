"""The status that a validator node would report."""

from swarmp2p.control.validator.messages import ChainSite, NodeStatus


def status_of(registered, unregistered=(), **changes):
    """Return the status at the first of the `registered` sites, which validates alone unless there are four."""
    sites = [
        ChainSite(account=account, key=account, validates=index == 0 or len(registered) >= 4)
        for index, account in enumerate(registered)
    ]
    sites += [ChainSite(account=account, key="0x0", validates=False) for account in unregistered]
    fields = {"time": 0, "block_time": 0, "syncing": False, "recovering": False, "signed_twice": [], "over_quota": []}
    return NodeStatus(version="0.2.0", key=sites[0].key, height=1, sites=sites, **fields | changes)
