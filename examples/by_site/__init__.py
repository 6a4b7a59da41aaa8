"""Four hospitals as processes, and an observer: the table by site, predictions by case, and a report."""
