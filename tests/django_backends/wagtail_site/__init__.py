"""A site from ``wagtail start`` with django-allauth. ``make django`` runs ``three_hosts``."""
