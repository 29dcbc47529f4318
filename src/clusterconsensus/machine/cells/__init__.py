"""An engine for ``Machine`` classes whose state is bytes that no code of the application can reach.

A *cell* holds a row of a table, another attribute, or an object that several of those share. A call
decodes the cells that it uses, and encodes them again at its end. The cells that then differ are
its *writes*. A failed call has none, so nothing is ever undone in the state. Only applying writes
changes the cells, which needs neither the method nor its class. So all members have the same bytes.

The layers, from the top; each imports only from those below:

* ``cell_state`` is an engine as a running member uses it.
* ``engine`` is one member's state, which only ``Engine.apply`` changes.
* ``runner`` runs calls, on a master's fork of that state. Begin with ``Runner.execute``.
* ``deploys`` checks, takes over and cleans up the data of other versions of the class.
* ``sessions`` has what ``self`` is connected to: a transaction, a query, or a unit test's call.
* ``indexing`` keeps the indexes equal to the rows.
* ``layouts`` lets each version of a class read what the others have written.
* ``values`` turns Python values into cells, and back.
* ``stored`` has the cells, the format of writes, snapshots and the digest.
* ``scope`` connects a machine to a session, and ``switch`` says whether this engine is in use.

No module watches the interpreter: none uses reference counts, the collector, frames or bytecode.
"""
