"""Runs an unchanged Flower app as a member of a swarm (docs/guides/training/migrate-from-flower.md).

Every member runs both the ServerApp and the ClientApp. The app's strategy runs as it does in Flower, except that its
built-in aggregation method waits for the model that the swarm has merged.
"""

from swarmp2p.adapters.flower.app import run_flower_app

__all__ = ["run_flower_app"]
