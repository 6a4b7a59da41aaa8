"""What a peer says about itself: its status, its log, warnings and advice."""
