"""Built-in federated statistics that equal those of the pooled data (see docs/guides/results/statistics.md)."""
