"""Lets each version of a class read what the others have written.

A ``layout`` is the annotations of a class as data, and ``description`` derives it. The ``catalog``
has the layouts of all classes that have been master, and gives each of their record classes a tag.
``matching`` finds the classes and fields that a new layout continues. A ``binding`` has the forms
with which one class reads all tags; ``conversions`` has those for the tags of other versions.
``conformity`` compares values with their annotations.
"""
