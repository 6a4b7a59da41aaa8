"""An example of a FastAPI service that serves predictions while it trains in a swarm."""
