"""Downloads that start before a round needs them."""
