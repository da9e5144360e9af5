"""Imports a program's libraries before the program starts, so that a restart doesn't wait for them (ADR 28).

Importing torch and the libraries built on it takes many seconds. This package saves that time in two ways:

- A script's *preamble* is the beginning of the program, which only imports and defines things. Each node's forkserver
  imports the preamble's libraries once, and all ranks that are forked from it share them. This speeds up the first
  start as well as restarts.
- Until its first step, each rank writes an *import record*, which lists the libraries that its program imports. While
  the rank trains, its spare (the process that will replace the rank after a failure) *replays* the record by importing
  the same libraries. The record is a file in the node agent's directory, so it outlives the rank.

The contract has two sentences. A spare imports the known libraries that its rank imported, in the same order, with the
variables and the directory that the rank had then. So after a restart, a library has the settings that it would have in
an uninterrupted run.

The user's own code is never imported early, even if it is installed. Early imports also stop at the first library whose
import a spare can't repeat. This point is called the *cutoff*. The rank imports all later libraries itself, and tells
the user if imports have slowed a restart.

Some libraries read variables such as LOCAL_RANK during their import. A spare that has imported such a library is
*pinned*: it can only become a rank with the same values. The coordinator replaces a pinned spare if the values change.
The coordinator also decides when spares replay a record (`core/coordinator/decisions/spares.py`).

    forkserver.py         runs the preamble of a script
    forkserver_reader.py  finds the preamble in the program's files
    rank.py               replays a record in a spare, and starts the recording in a rank
    rank_record.py        the format of a record
    rank_recorder.py      records the imports, decides where the cutoff is, and warns about a changed variable
    rank_effects.py       detects the side effects of an import
    rank_timing.py        tells the user which import has slowed a restart

The `rank*.py` modules are loaded before the user's program, so they must not import any third-party library.
"""
