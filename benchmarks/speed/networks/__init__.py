"""Round times behind NATs and on unequal links, beside those of an ideal server, Flower and hivemind."""
