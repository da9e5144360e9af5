"""Launches a program with torchrun's options.

There are two front ends. `run_command.py` implements `raylaunch run`, and `raylaunch.torchrun` is the Python API.
Both run in the process that the user starts, which this package calls the launcher. A launch has four stages:

1. `parser.py` parses the command line, using the option tables in `options.py`. The Python API skips this stage.
2. The settings are validated and collected in a `Plan` (`plan.py`), without contacting the cluster.
3. `execution.py` connects to Ray, determines the number of workers per node, and starts the run.
4. If the run fails, `failure.py` reports the failure in torchrun's formats.

The other modules serve these stages:

    entry.py                builds the command that each rank runs
    values.py               converts the text of options to values
    rendezvous_options.py   interprets torchrun's rendezvous options
    logs_specs.py           translates torch's `LogsSpecs`
    job_plan.py             describes the job of launchers that form their own Ray cluster
    cluster_command.py      implements `raylaunch cluster`
    attach.py               lets several launchers with the same run id share one run
    event_records.py        reports the outcome through `torch.distributed.elastic.events`
    wrap/                   puts `raylaunch run` in the place of the torchrun that another tool calls
"""
