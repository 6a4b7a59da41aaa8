"""Reading of table files, validated against the swarm's data dictionary (docs/guides/training/tabular-data.md)."""
