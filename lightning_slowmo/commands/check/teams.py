"""Divides a large job into teams of a few workers, which run stages 3 and 4 side by side, each as a job of its own.

Every process simulates all workers with which it syncs, and that takes up to the square of their number. In teams, the
time is that of eight workers on any cluster, and so is the rounding for which the limits were chosen.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil
from typing import Literal, override

from lightning.pytorch.plugins.environments import TorchElasticEnvironment

from lightning_slowmo.commands.check.job import Job
from lightning_slowmo.commands.check.ranks import Rank
from lightning_slowmo.communication.process_groups import ranks_by_worker

TEAM = 8
"""The largest number of workers in a team."""

Team = list[list[int]]
"""The global ranks of a team, by node."""


def form_teams(nodes: Sequence[int], processes_per_worker: int | Literal["all"]) -> list[Team]:
    """Return the teams of a job, given the node of each rank. All nodes must have as many ranks.

    A team takes two workers from each of its nodes where it can, so that it syncs both within and between nodes.
    """
    workers = ranks_by_worker(nodes, processes_per_worker)
    by_node = [[worker for worker in workers if nodes[worker[0]] == node] for node in sorted(set(nodes))]
    per_node = len(by_node[0])
    taken = min(per_node, TEAM if len(workers) <= TEAM or len(by_node) == 1 else 2)
    return [
        [[rank for slot in slots for rank in by_node[node][slot]] for node in members]
        for members in _divided(len(by_node), TEAM // taken)
        for slots in _divided(per_node, taken)
    ]


def _divided(count: int, longest: int) -> list[range]:
    """Cut ``range(count)`` into the fewest pieces of at most some length, as evenly as possible."""
    pieces = ceil(count / longest)
    return [range(count * index // pieces, count * (index + 1) // pieces) for index in range(pieces)]


def job_of_team(job: Job, team: Team, ranks: Sequence[Rank]) -> Job:
    """Return a process's place in its team. It keeps its device."""
    node = next(index for index, members in enumerate(team) if job.rank in members)
    environment = TeamEnvironment(len(team), len(team[node]), node, team[node].index(job.rank))
    return replace(job, environment=environment, gpu_indices=[ranks[rank].local_rank for rank in team[node]])


@dataclass
class TeamEnvironment(TorchElasticEnvironment):
    """Presents a team to Lightning as a whole job."""

    nodes: int
    per_node: int
    node: int
    place: int

    @override
    def world_size(self) -> int:
        """Return the number of the team's processes."""
        return self.nodes * self.per_node

    @override
    def global_rank(self) -> int:
        """Return this process's rank in the team."""
        return self.node * self.per_node + self.place

    @override
    def local_rank(self) -> int:
        """Return its rank among the team's processes on this node."""
        return self.place

    @override
    def node_rank(self) -> int:
        """Return this node's rank in the team."""
        return self.node
