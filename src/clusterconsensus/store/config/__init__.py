"""A store's configuration in text form, which ``serve`` and ``Store.from_env`` share.

``values`` parses single values, ``options`` lists the options, ``member_options`` combines those of
a member, and ``from_env`` decides between a member and a client. The commands that only connect
import ``values`` alone.
"""
