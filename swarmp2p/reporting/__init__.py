"""Monitoring of a swarm's progress and history through a web page, tables, plots and Prometheus metrics.

The swarm's state is read from the chain, so no key is needed.
"""
