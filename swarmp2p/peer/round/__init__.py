"""The handlers for the steps of a round.

In order, the steps are `train`, `fetch_updates`, `merge`, `attestations`, `assemble`, `transactions` (finalization) and
`apply`. The first one relies on `interval`, `update_writer` and `weight_files`.
"""
