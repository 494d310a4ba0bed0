"""The logger of a task is an ordinary one."""

from logging import getLogger

get_task_logger = get_logger = getLogger
