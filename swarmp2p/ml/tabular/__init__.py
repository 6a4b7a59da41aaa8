"""The data dictionary, which is part of a swarm's terms, and the scaling of the columns that it defines."""
