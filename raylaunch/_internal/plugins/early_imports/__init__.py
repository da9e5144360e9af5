"""Imports a program's libraries before the program starts, so that a restart doesn't wait for them (ADR 28).

Importing torch and the libraries built on it takes many seconds. This plugin saves that time in two ways:

- A script's *head* is its leading import statements. Each node's forkserver runs the head once, and all ranks that are
  forked from it share the imported modules. This speeds up the first start as well as restarts.
- Until its first step, each rank writes an *import record*, which lists the libraries that its program imports. While
  the rank trains, its spare (the process that will replace the rank after a failure) *replays* the record by importing
  the same libraries. The record is a file in the node agent's directory, so it outlives the rank.

The program must behave as if it had imported the libraries itself. Therefore only known frameworks are imported
early, and never the user's own code, even if it is installed. Also,
early imports stop at the first library whose import might turn out differently in the rank. This point is called the
*cutoff*. The rank imports all later libraries itself, and tells the user if imports have slowed a restart.

A program may set environment variables before its imports, as `load_dotenv()` does. The spare imports with the values
that its rank had. If the restarted program sets another value, the generation starts again without these imports.

Some libraries read variables such as LOCAL_RANK during their import. A spare that has imported such a library is
*pinned*: it can only become a rank with the same values. The coordinator replaces a pinned spare if the values change.
The coordinator also decides when spares replay a record (`core/coordinator/decisions/spares.py`).

    forkserver.py         runs the head of a script
    rank.py               replays a record in a spare, and starts the recording in a rank
    rank_record.py        the format of a record
    rank_recorder.py      records the imports, and decides where the cutoff is
    rank_effects.py       detects the side effects of an import
    rank_variables.py     checks that a restarted program sets the variables that the early imports have seen
    rank_timing.py        tells the user which import has slowed a restart
    agent.py              tells a spare where its record is, and forwards the report of a changed variable
    coordinator.py        starts a generation again after such a report

The `rank*.py` modules are loaded before the user's program, so they must not import any third-party library.
"""
