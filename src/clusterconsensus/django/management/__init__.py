"""The commands that the app ``clusterconsensus.django`` adds to ``manage.py``."""
