"""The features beside the specification."""
