"""Refuses a run for which Ray chooses GPUs that aren't in the driver's CUDA_VISIBLE_DEVICES (its *GPU mask*).

Users of torchrun select GPUs with `CUDA_VISIBLE_DEVICES=2,3 torchrun ...`. On an existing Ray cluster, this habit has
no effect, because Ray chooses among the GPUs that were visible to `ray start`. The run could thus occupy GPUs that
the user meant to leave free. Once the training has begun, such a GPU only causes a warning.

    driver.py   compares the mask with the GPUs that the workers report
"""
