"""The background tasks that read the swarm's contract."""
