"""The supervisor of swarmp2p-validator, the node of the chain that the sites run together (validator/README.md)."""
