"""The nodes of a Ray cluster on this machine, in a process of their own.

Ray forks to start a node, and the tests' process has threads of JAX. Each line
of input starts a node (`add`, or `add gpu`) or kills the one started last
(`kill`). The arguments are the first node's numbers of cores and GPUs. A node's
processes find its number in TEST_NODE; the first has 0.
"""

import functools
import os
import sys
from unittest import mock

from ray._private.node import Node
from ray.cluster_utils import Cluster

_ATTEMPTS = 3


def start(make_node):
  """Ray gives up on a node whose agents start slowly, as on a busy machine."""
  for _ in range(_ATTEMPTS - 1):
    try:
      return make_node()
    except Exception as error:  # Ray raises no more specific kind.
      print(f"starting the node again: {error}", file=sys.stderr)
  return make_node()


def main(cores: str = "4", gpus: str = "0") -> None:
  os.environ["RAY_worker_niceness"] = "0"  # else other tests get the cores
  os.environ["TEST_NODE"] = "0"
  head = {"num_cpus": int(cores), "num_gpus": int(gpus)}
  # Even without a dashboard or usage statistics, this server would ask the
  # metadata addresses of three clouds, and report that statistics are off.
  with mock.patch.object(Node, "start_api_server"):
    cluster = start(lambda: Cluster(initialize_head=True, head_node_args=head))
  print(cluster.address, flush=True)
  nodes = []
  for line in sys.stdin:
    if line.startswith("add"):
      os.environ["TEST_NODE"] = str(len(nodes) + 1)
      sizes = {"num_cpus": 1, "num_gpus": line.count("gpu")}
      nodes.append(start(functools.partial(cluster.add_node, **sizes)))
      print(nodes[-1].node_id, flush=True)
    else:
      cluster.remove_node(nodes.pop(), allow_graceful=False)
      print("killed", flush=True)
  cluster.shutdown()


if __name__ == "__main__":
  main(*sys.argv[1:])
