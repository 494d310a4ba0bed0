"""Enqueuing and inspecting jobs, which members and clients share. Read `queue` first."""
