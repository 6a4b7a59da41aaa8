"""Module paths of earlier releases, which still work with `import` and `python -m`."""

from swarmp2p.old_paths import redirect

MODULES = {
    "interop.accept_bounds": "interop.acceptance.resource_bounds",
    "interop.accept_consortium": "interop.acceptance.consortium",
    "interop.accept_consortium_hosts": "interop.acceptance.consortium_hosts",
    "interop.accept_consortium_learner": "interop.acceptance.consortium_learner",
    "interop.accept_consortium_program": "interop.acceptance.consortium_script",
    "interop.accept_consortium_swarm": "interop.acceptance.consortium_swarm",
    "interop.accept_content": "interop.acceptance.large_content",
    "interop.accept_far": "interop.acceptance.high_latency",
    "interop.accept_loop": "interop.acceptance.endurance",
    "interop.accept_merge": "interop.acceptance.merge_bytes",
    "interop.accept_slow": "interop.acceptance.slow_members",
    "interop.accept_tracking": "interop.acceptance.tracking",
    "interop.bounded_peer": "interop.acceptance.resource_bounds_peer",
    "interop.browser": "interop.support.browser",
    "interop.by_commands": "interop.support.cli_lifecycle",
    "interop.chaos": "interop.acceptance.chaos",
    "interop.chaos.__main__": "interop.acceptance.chaos.__main__",
    "interop.chaos.hosts": "interop.acceptance.chaos.hosts",
    "interop.chaos.mishaps": "interop.acceptance.chaos.mishaps",
    "interop.chaos.preloaded": "interop.acceptance.chaos.preloaded",
    "interop.chaos.swarm": "interop.acceptance.chaos.swarm",
    "interop.cid_sizes": "interop.support.cid_sizes",
    "interop.client_calls": "interop.support.client_calls",
    "interop.demo_run": "interop.support.demo_run",
    "interop.earlier_chain": "interop.support.chain_rewind",
    "interop.far_kubo": "interop.support.remote_kubo",
    "interop.frameworks": "interop.acceptance.frameworks",
    "interop.frameworks.accept_jax": "interop.acceptance.frameworks.accept_jax",
    "interop.frameworks.accept_keras": "interop.acceptance.frameworks.accept_keras",
    "interop.frameworks.accept_pretrained": "interop.acceptance.frameworks.accept_pretrained",
    "interop.frameworks.keras_member": "interop.acceptance.frameworks.keras_member",
    "interop.frameworks.task": "interop.acceptance.frameworks.task",
    "interop.geth_dev": "interop.support.geth_dev",
    "interop.helia_node": "interop.support.helia_node",
    "interop.hosted_node": "interop.support.hosted_node",
    "interop.http_proxy": "interop.support.http_proxy",
    "interop.killed_at_each_step": "interop.support.killed_at_each_step",
    "interop.kubo_node": "interop.support.kubo_node",
    "interop.linked_members": "interop.support.linked_members",
    "interop.mean_learner": "interop.support.mean_learner",
    "interop.namespaces": "interop.support.namespaces",
    "interop.nested_member": "interop.support.nested_member",
    "interop.node_proxy": "interop.support.node_proxy",
    "interop.organisations": "interop.support.organisations",
    "interop.process_learner": "interop.support.process_learner",
    "interop.qbft_node": "interop.support.qbft_node",
    "interop.recorded_connections": "interop.support.recorded_connections",
    "interop.small_device": "interop.support.small_device",
    "interop.swarm_on_anvil": "interop.support.swarm_on_anvil",
    "interop.typed_commands": "interop.support.cli_runner",
    "interop.web3_members": "interop.support.web3_members",
    "interop.whole_life": "interop.support.contract_lifecycle",
}
"""The current path of each moved module, by its old path."""


def install() -> None:
    """Redirect the old paths of this package."""
    redirect(MODULES)
