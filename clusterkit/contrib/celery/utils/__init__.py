"""There are no utilities. This package only tells a program that imports one what to use instead."""
