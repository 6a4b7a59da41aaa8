"""Auditing of a swarm's models from the head back to the genesis, using only the chain and the stored files.

`chain_data` reads the swarm's history from the chain, and `history_checks` verifies it against the protocol. For this,
`replay` executes the calls again on the Python model of the contract. `recompute` repeats the merges whose files are
still available, and `report` holds the outcome. `transaction_checks` compares the members' reported metrics with their
signed transactions.

Each peer also keeps a local record of the history. `record_file` defines its format, `record_writer` appends to it, and
`record` reads and verifies it without the chain. `record_start` lets it begin at a checkpoint instead of round 1.

The checks are pure functions, so their input may come from any source. See docs/guides/results/audit.md.
"""
