"""Code that serves only the directories of earlier releases."""
