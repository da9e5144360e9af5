"""Gives the ranks of a command the launcher's terminal, for progress bars, colours and `input()` (ADR 29).

Programs draw and prompt only if their streams are a terminal. The coordinator sees none of this.

    driver.py                  sends the terminal's size and the user's keys to the agents
    agent.py                   gives the shown ranks their terminals
    agent_pseudo_terminal.py   the pseudo-terminals of one rank
    agent_transcript.py        turns a terminal's output into plain text for the log file
    messages.py                the messages between the driver and the agents

Channels:

- Pseudo-terminals connect a rank with its agent, in place of the log files. Keys and the size travel with the driver's
  commands.
"""
