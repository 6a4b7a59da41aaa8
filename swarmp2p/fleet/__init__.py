"""The founder's side of `swarmp2p fleet`: the swarm, the tickets and the orders for edge devices."""
