"""A scheduler for worker processes on many hosts, on top of a Portal.

A `Transfer` creates workers and assigns them to hosts. An `Agent` on each host runs the workers assigned to that host.
docs/guides/scheduler.md shows how to use them.
"""

from clusterkit.portal.scheduler.agent import Agent as Agent
from clusterkit.portal.scheduler.tasks import Task as Task
from clusterkit.portal.scheduler.tasks import read_tasks as read_tasks
from clusterkit.portal.scheduler.transfer import Created as Created
from clusterkit.portal.scheduler.transfer import Transfer as Transfer
