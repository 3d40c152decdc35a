"""The parts of a supervisor. Begin with ``service``, whose loop refreshes the keys of one process.

The supervisor's processes are its *members*. The keys are divided evenly among them, and a key's *owner* is the member
that it falls to. A member *avoids* a key that has failed in it, and leaves that key to a member in which it works. A
member's *share* is the keys that it should serve after those corrections. A member *adopts* a key if it takes it
outside its share, because nobody else serves it.

``placement`` decides which keys to ask for, and ``failures`` which ones to avoid. Neither does any I/O.
``process_list`` tells the processes about each other, and ``served_key`` calls the work. None of these decisions can
make two processes serve the same key, because each key's lease prevents that.
"""
