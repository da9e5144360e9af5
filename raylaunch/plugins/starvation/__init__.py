"""Warns if Ray's tasks can't start because placement groups hold the resources that they need.

Ray lets such tasks wait forever without a message. This happens most often to Ray Data, which reads outside of the
run's bundles.

    driver.py   warns at the start of a run, and polls Ray for tasks that wait
"""
