"""The summary that the examples print and plot at their end."""

from dataclasses import replace

from swarmp2p.simulation import History


def report(history: History, figure: str) -> None:
    """Print the metric of each member alone, of the swarm and of a model on the pooled data, and save a plot as
    `figure`.

    The swarm's figure is that of its best model, which is the latest one unless the members have validated.
    """
    metric = history.rounds[0].metric_name
    width = max(map(len, history.alone))
    print("each site trained alone:", metric)
    for name, metrics in history.alone.items():
        print(f"{name:>{width}}  {metrics[metric]:.4f}")
    # The results at home come from validation rows, so they cannot be compared with the others.
    until_best = replace(history, rounds=history.rounds[: history.best_round or None], at_home={})
    print(f"\n{until_best.comparison()}")
    if history.is_best_judged:
        print(f"\nThe members chose the model of round {history.best_round} by their validation {history.best_by}.")
    history.plot(figure)
    print("\nfigure:", figure)
