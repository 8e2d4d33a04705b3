"""A map of the merged share and the real H, over networks and run shapes."""
