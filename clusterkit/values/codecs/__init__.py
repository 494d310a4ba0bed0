"""The codecs into which annotations are compiled. Read `clusterkit.values.codecs.base` first."""
