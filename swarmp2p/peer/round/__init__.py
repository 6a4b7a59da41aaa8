"""The handlers for the steps of a round.

In order, the steps are `train`, `fetch_updates`, `merge`, `attestations`, `assemble`, `transactions` (finalization) and
`apply`. The first one relies on `interval`, `update_writer` and `weight_files`. The first and the last follow the rules of
`swarmp2p.peer.training.turn`, as a simulation does.
"""
