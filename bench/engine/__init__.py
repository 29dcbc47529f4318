"""The engine with a minimal state machine, and this machine's upper bounds for it."""
