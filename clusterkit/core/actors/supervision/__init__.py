"""The decisions of a supervisor: `machine` and its `events`. `core.actors.supervisor_loop` carries them out."""
