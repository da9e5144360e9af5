"""A project with the usual shape: a script, a local package, a `.env` file and a tracker."""
