"""The time that swarmp2p, Flower and hivemind take to train a good model."""
