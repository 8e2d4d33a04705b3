"""The nodes of a Ray cluster on this machine, in a process of their own.

Ray forks to start a node, and the tests' process has threads of JAX. Each line
of input starts a node (`add`) or kills the one started last (`kill`).
"""

import os
import sys

from ray.cluster_utils import Cluster


def main() -> None:
  os.environ["RAY_worker_niceness"] = "0"  # else other tests get the cores
  head = {"num_cpus": 4, "include_dashboard": False}
  cluster = Cluster(initialize_head=True, head_node_args=head)
  print(cluster.address, flush=True)
  nodes = []
  for line in sys.stdin:
    if line.strip() == "add":
      nodes.append(cluster.add_node(num_cpus=1))
      print(nodes[-1].node_id, flush=True)
    else:
      cluster.remove_node(nodes.pop(), allow_graceful=False)
      print("killed", flush=True)
  cluster.shutdown()


if __name__ == "__main__":
  main()
