"""Gives each rank a shard of the run's `datasets`, for `Context.get_dataset_shard`.

The number of shards depends on the world size, so the datasets are split again for each generation. The split is done
by a *splitter*, an actor on the driver's node that owns all of Ray Data's work for that generation. When the generation
is over, the driver kills the splitter, and Ray cancels the work.

    driver.py      starts and kills the splitters (read this module first)
    splitter.py    the actor, and the filter with which an epoch resumes
    transforms.py  checks the function of a pair `(dataset, function)`
    rank.py        fetches a rank's shards

The shards travel through Ray's object store. The agents receive their `ObjectRef` in `CommandBatch.shards`, along with
the `Promote` commands.
"""
