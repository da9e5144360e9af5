"""The programs of `benchmarks.gpu`, which train a Llama in one rank. Each script takes the experiment's folder."""
