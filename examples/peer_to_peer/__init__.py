"""The whole design on one machine: discovery, elected leaders, gossip, the contract and IPFS."""
