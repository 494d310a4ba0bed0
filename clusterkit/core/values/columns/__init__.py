"""The shortcut for values with long containers. Read `forms`, then `packing` and `unpacking`.

The plain path (`clusterkit.core.values.payload`) makes several Python calls for each element. The shortcut takes all
values at one place of an annotation together, such as the prices of all lines of all orders. Such a *column* is
checked, taken apart and put together by loops that run in C.

Rules:

- The shortcut gives the plain path's result, or gives up by raising any exception. The plain path then starts afresh,
  so only that path refuses a value and names its wrong part.
- What a single value means is left to its codec, and objects are built by their record and the loader.
- A payload may stay *in columns* on its way to a reader that is known to take them. Stored payloads never do.
  `forms.as_rows` gives the bytes of the plain path for any other reader, and needs none of the classes.

tests/property/values/test_columns_law.py compares the two paths.
"""
