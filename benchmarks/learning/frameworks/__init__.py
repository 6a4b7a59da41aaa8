"""The conformance table, which compares each framework's saved swarm model with its own pooled training."""
