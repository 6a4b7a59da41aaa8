"""The parts of `decide_peer_actions`, one module for each subject."""
