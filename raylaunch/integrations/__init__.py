"""Callbacks that call `Context.between_steps` for frameworks that own the training loop.

Each is in a module named after its framework, so that importing this package imports no framework. docs/frameworks.md
shows how to use them.
"""
