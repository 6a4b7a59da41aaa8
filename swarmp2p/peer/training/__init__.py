"""What a peer knows about its learner: optional methods, the state of its weights, its privacy, and the rules of its turn."""
