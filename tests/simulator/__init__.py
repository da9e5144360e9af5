"""A whole run in virtual time, against a cluster that exists in memory only: `simulate(seed)`."""

from tests.simulator.simulation import SimulationFailed, simulate

__all__ = ["SimulationFailed", "simulate"]
