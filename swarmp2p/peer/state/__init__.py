"""The parts of a peer's `Context`, each with its own lifetime or subject."""
