"""Three regions of three offices each: a swarm of swarms."""
