"""Creating and joining swarms: tickets, and the chain or the validator that a member hosts behind its one port."""
