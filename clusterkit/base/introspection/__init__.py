"""All code that reads frames or the heap, or that uses a private name of Python or of another library.

A new version of Python or of a library may break this code and no other, so look here first. The rules:

- The rest of the package only calls these functions, which tests/static/test_introspection.py checks.
- Where a program can do without the information, a missing name gives a harmless answer instead of an error.
- Since such a fallback is silent, tests/unit/introspection has a test for each name that fails when it disappears.
"""
