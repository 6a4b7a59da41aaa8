"""Assertions on a run of the `own_layers` example."""

from examples.own_layers.swarm import Options, Outcome


def check_outcome(outcome: Outcome, options: Options) -> None:
    """Assert that all peers have the same head, and that payments match the Python model of the reward policy."""
    assert len(outcome.heads) == options.peers + 1
    assert len(set(outcome.heads.values())) == 1, outcome.heads
    foretold = [each.pay for each in outcome.predicted.rounds]
    assert not any(each.settled for each in outcome.predicted.rounds)
    assert [each.pay for each in outcome.statement.rounds] == foretold
    assert all(each.settled for each in outcome.statement.rounds)
    assert len(foretold) == options.rounds
    for each in outcome.earnings:
        assert each.paid == each.predicted > 0
    assert sum(each.paid for each in outcome.earnings) == sum(pay.paid for pay in foretold)
