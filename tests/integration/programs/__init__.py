"""The functions and scripts that the integration tests launch."""
