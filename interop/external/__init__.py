"""Tests of a tester's own Kubo node, blockchain or relay. They never stop, rewind or clean up such a service."""
