"""`ElasticLauncher` and `distutils`."""
