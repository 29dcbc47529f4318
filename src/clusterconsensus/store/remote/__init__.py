"""The protocol between ``StoreClient`` and a member. Nothing here does I/O.

- Both sides: ``wire`` defines the binary responses and the watch requests.
- Client: ``requests`` sends changes and reads through ``batching``; ``watches`` holds the position
  of each watch, and ``watch_feed`` keeps them supplied from a member that is current.
- Member: ``service`` checks and executes requests, ``json_results`` encodes results for other
  clients, and ``watch_server`` produces the streams.
"""
