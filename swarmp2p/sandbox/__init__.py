"""Execution of the members' shared training script in a separate, sandboxed process (see
docs/guides/training/training-script.md).

On the peer's side, `proxy_learner` sends requests over a `host_channel` to a `process` that `bubblewrap` isolates. On
the script's side, `runner` runs `train.py`, and `script_api` answers the requests. The script's side imports nothing
from libp2p or the chain.

In this package, the "node" is the process outside the sandbox that runs the peer, and the "site" is the organization
that operates it.
"""
