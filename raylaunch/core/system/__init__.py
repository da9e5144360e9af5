"""The calls to Linux and to the CUDA driver, and the files and variables of a node."""
