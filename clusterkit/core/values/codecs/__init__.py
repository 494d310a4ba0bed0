"""The codecs into which annotations are compiled. Read `clusterkit.core.values.codecs.base` first."""
