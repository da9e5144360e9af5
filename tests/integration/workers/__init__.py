"""The process in which a function or a script runs, as an actor and as a fork."""
