"""Runs an unchanged Flower app as a member of a swarm (docs/guides/training/migrate-from-flower.md).

Every member runs both the ServerApp and the ClientApp. When the ServerApp starts its strategy, the swarm's rounds take
the place of Flower's loop. The strategy still configures each round, but the swarm aggregates the models.
"""

from swarmp2p.adapters.flower.app import run_flower_app

__all__ = ["run_flower_app"]
