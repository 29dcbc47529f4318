"""Stories: scripts for the core harness, with their recorded output. See ``cores.story``."""
