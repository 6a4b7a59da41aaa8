"""`swarmp2p open` and `swarmp2p accept`, with which sites found a project's swarm or join it later."""
