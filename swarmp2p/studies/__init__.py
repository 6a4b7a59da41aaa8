"""A standing consortium, whose sites run many studies with one key, one service and one port each.

Sites exchange signed documents, from which each of them derives the same roster, studies and runs. Every run is an
ordinary swarm that the sites' services create and join. See docs/reference/studies.md.
"""
