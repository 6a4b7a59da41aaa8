"""What an operator sees of a site: its overview, checks, metrics and dashboard page."""
