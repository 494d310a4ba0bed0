"""Which attributes of an actor are saved, and how their values are packed and loaded. Pure. Read `schema` first."""
