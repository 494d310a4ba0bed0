"""Actors by key: one for each user, room or device, started where the ring says, with its state in the store."""
