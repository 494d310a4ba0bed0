"""Sets the alarms of actors, and wakes their keys when one is due. Read `setting` and `clock` first."""
