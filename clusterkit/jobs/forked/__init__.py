"""The child processes of jobs with ``process=``. Read `processes`, `forking` and `spawning` first."""
