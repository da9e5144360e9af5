"""Wraps the private APIs of other libraries, with one module for each library.

    ray_private.py     Ray
    torch_private.py   torch
    pytest_private.py  pytest and pytest-rerunfailures
    mock_private.py    the patches of unittest.mock and of pytest's monkeypatch
    disk_caches.py     joblib and numba

If a new release of a library breaks raylaunch, look at its module first. The private calls of Ray Train are in
`raylaunch/train/_ray_train_private.py`, because only that package may import Ray Train.
"""
