"""Code that serves only the directories, logs and members of earlier releases."""
