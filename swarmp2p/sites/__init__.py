"""What models are worth at each member's site: its test cases, the figures that follow from them, and the signed statements
by which members tell each other (docs/by-site.md)."""
