"""The embedded chain: a single-process EVM with the London rules behind a JSON-RPC server, for development and tests.

It is a single point of failure, and its currency has no value. Run a production swarm on a chain with several
validators.
"""

DEFAULT_CHAIN_ID = 31415
