"""Reads and writes the records of jobs, their steps and their index. Read `table` first."""
