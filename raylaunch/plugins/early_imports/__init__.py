"""Imports a program's libraries before the program starts, so that a restart doesn't wait for them (ADR 28).

The program must not be able to tell the difference. The user's own code therefore never runs early, and the imports
stop at the first library whose import depends on anything that may change.

In the first generation, a forkserver runs the leading imports of a script. Each rank records which libraries its
program imports until the first step, and the spare in the rank's slot replays that record. The core decides when a
spare does so (`coordinator/spares.py`), because the imports may tie the spare to one rank. The files for the ranks
import no third-party library.

    forkserver.py         runs the leading imports of a script
    rank.py               replays a record in a spare, and starts the recording in a rank
    rank_record.py        records the imports, and the conditions under which they ran
    rank_effects.py       finds what an import depends on and changes
    rank_assignments.py   finds the variables that the user's code may change
    rank_advice.py        tells the user why imports were left to the ranks
    agent.py              tells a spare where its record is, and passes the advice on to the driver

Channels:

- The record is a file in the agent's folder, so it outlives the rank that has written it.
"""
