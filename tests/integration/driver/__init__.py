"""The process that starts a run, such as a program, a job or a task, and the output and results that it receives."""
