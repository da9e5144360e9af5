"""The optional features of `_internal/plugins/`."""
