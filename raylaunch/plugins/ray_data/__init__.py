"""Gives each rank a shard of the run's `datasets`, for `Context.dataset_shard`.

Each generation has a splitter on the driver's node: an actor that owns Ray Data's reading. When the generation ends,
the driver kills the splitter, which ends all of its tasks.

    driver.py   starts and ends the splitters
    rank.py     fetches the rank's shards

Channels:

- Ray's object store carries the shards. Their reference reaches the agents with the promotions.
"""
