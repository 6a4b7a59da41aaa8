"""Applications built on the API layer: the demo and private inference."""
