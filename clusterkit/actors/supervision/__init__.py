"""The decisions of a supervisor: `machine` and its `events`. `clusterkit.actors.supervisor_loop` carries them out."""
