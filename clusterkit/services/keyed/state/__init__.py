"""Loads and saves the state of an actor. Read `actor_state` and `saving` first."""
