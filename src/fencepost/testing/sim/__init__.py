"""The simulated environment in which the explorer runs protocols."""
