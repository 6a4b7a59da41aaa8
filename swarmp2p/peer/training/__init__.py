"""What a peer knows about its learner: optional methods, the state of its weights, and its privacy."""
