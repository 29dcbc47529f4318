"""Code that serves only the directories and logs of earlier releases."""
