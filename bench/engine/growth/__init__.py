"""How a member's speed changes as its state and load grow."""
