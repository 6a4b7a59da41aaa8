"""The document that a site reads before it joins a swarm or approves a script, and the record of its approval."""
