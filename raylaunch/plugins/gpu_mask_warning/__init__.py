"""Warns if the driver has a GPU mask, and Ray gives the run other GPUs.

Under torchrun, `CUDA_VISIBLE_DEVICES=2,3` before the command selects the GPUs. Under Ray, the mask of `ray start`
decides, and the driver's mask has no effect.

    driver.py   compares the mask with the GPUs that the workers report
"""
