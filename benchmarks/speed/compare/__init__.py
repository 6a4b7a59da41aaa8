"""Comparisons of swarmp2p with other systems, measured in the same run on one machine."""
