"""Runs an unchanged NVIDIA FLARE job as a member of a swarm (docs/guides/training/migrate-from-nvflare.md).

Every member runs the job script up to the point at which it would start the job, and so learns the recipe. It then runs
the recipe's client script, whose Client API exchanges models with the swarm.
"""

from swarmp2p.adapters.nvflare.job import run_nvflare_job

__all__ = ["run_nvflare_job"]
