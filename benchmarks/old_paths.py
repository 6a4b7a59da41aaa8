"""Module paths of earlier releases, which still work with `import` and `python -m`."""

from swarmp2p.old_paths import redirect

MODULES = {
    "benchmarks.accuracy": "benchmarks.learning.accuracy",
    "benchmarks.compare": "benchmarks.speed.compare",
    "benchmarks.compare.__main__": "benchmarks.speed.compare.__main__",
    "benchmarks.compare.averagers": "benchmarks.speed.compare.averagers",
    "benchmarks.compare.hivemind_learner": "benchmarks.speed.compare.hivemind_learner",
    "benchmarks.compare.hivemind_peer": "benchmarks.speed.compare.hivemind_peer",
    "benchmarks.compare.learning": "benchmarks.speed.compare.learning",
    "benchmarks.compare.swarm_learner": "benchmarks.speed.compare.swarm_learner",
    "benchmarks.delay_line": "benchmarks.support.delay_line",
    "benchmarks.links": "benchmarks.support.links",
    "benchmarks.majority_classes": "benchmarks.learning.majority_classes",
    "benchmarks.many_members": "benchmarks.speed.many_members",
    "benchmarks.many_rounds": "benchmarks.speed.many_rounds",
    "benchmarks.many_swarms": "benchmarks.learning.many_swarms",
    "benchmarks.merge": "benchmarks.speed.merge",
    "benchmarks.merge_rules": "benchmarks.learning.merge_rules",
    "benchmarks.methods": "benchmarks.learning.methods",
    "benchmarks.peers": "benchmarks.support.peers",
    "benchmarks.primitives": "benchmarks.speed.primitives",
    "benchmarks.privacy": "benchmarks.learning.privacy",
    "benchmarks.privacy.__main__": "benchmarks.learning.privacy.__main__",
    "benchmarks.privacy.accuracy": "benchmarks.learning.privacy.accuracy",
    "benchmarks.privacy.gradients": "benchmarks.learning.privacy.gradients",
    "benchmarks.privacy.images": "benchmarks.learning.privacy.images",
    "benchmarks.privacy.membership": "benchmarks.learning.privacy.membership",
    "benchmarks.privacy.noise": "benchmarks.learning.privacy.noise",
    "benchmarks.privacy.tasks": "benchmarks.learning.privacy.tasks",
    "benchmarks.private_predictions": "benchmarks.speed.private_predictions",
    "benchmarks.processes": "benchmarks.support.processes",
    "benchmarks.relay": "benchmarks.speed.relay",
    "benchmarks.round": "benchmarks.speed.round",
    "benchmarks.round_peer": "benchmarks.support.round_peer",
    "benchmarks.simulation": "benchmarks.speed.simulation",
    "benchmarks.tables": "benchmarks.speed.tables",
    "benchmarks.transfer": "benchmarks.speed.transfer",
}
"""The current path of each moved module, by its old path."""


def install() -> None:
    """Redirect the old paths of this package."""
    redirect(MODULES)
