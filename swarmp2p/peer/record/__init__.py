"""What a peer keeps of a swarm's history: the record, the members' contributions and the merged models."""
