"""What the examples with the Hugging Face Trainer share: the program of a site, and the comparison around it."""
