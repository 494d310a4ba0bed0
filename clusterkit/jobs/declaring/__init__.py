"""The declarations of a program: jobs, their options and their schedules. Read `definition` first."""
